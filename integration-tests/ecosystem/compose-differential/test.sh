#!/usr/bin/env bash
# Usage: test.sh [SCENARIO...]
#
# Runs the files in scenarios/ on Docker Compose and on Ironclad, and compares the lines `KEY: VALUE` that they print.
# A difference is accepted only if the documentation's table has it, and
# - accepted.txt lists its key, or
# - it is about a service attribute that `up` has named in a warning or an error.
#
# RESULTS_DIR keeps the observations and logs. Docker's are reused from there until the scenario or a helper changes.
# SCENARIOS=REGEX selects scenarios. ENGINES=docker runs only Docker, which helps to write one.
source "$(dirname "$0")/../lib.sh"

PAGE=../../../docs/operations/compose.md
RESULTS_DIR=${RESULTS_DIR:-$SCRATCH/results}
ENGINES=${ENGINES:-docker ironclad}
DOCKER_CGROUP=compose-differential-$$

# Each engine has its own host and client, with the same addresses.
HOST_IP=$(node_ip)
export HOST_IP SECOND_HOST_IP=198.51.100.1 CLIENT_IP=198.51.100.2
export DOCKER_COMPOSE=$CACHE_DIR/ironclad-compose/bin/docker-compose EVENTS=$SCRATCH/events
export DOCKER_HOST=unix://$SCRATCH/docker.sock DOCKER_CONFIG=$SCRATCH/docker-config DOCKER_BUILDKIT=0

# For each engine, a process in the network namespace of its host, and one in that of its client.
declare -A host_pids=([ironclad]=$$) client_pids=()

clean_up() {
  set +e
  jobs -p | xargs --no-run-if-empty kill
  wait
  find /sys/fs/cgroup/{,*/}"$DOCKER_CGROUP" -depth -type d -delete 2>/dev/null
  rm -rf "$SCRATCH"
}
trap clean_up EXIT

in_network() { nsenter --net --target "$@"; }

start_docker() {
  echo '{}' >"$SCRATCH/daemon.json"
  if [ -n "${NEWEST_DOCKER_PLUGINS:-}" ]; then
    echo '{"features": {"containerd-snapshotter": true}}' >"$SCRATCH/daemon.json"
    mkdir -p "$DOCKER_CONFIG" && ln -s "$NEWEST_DOCKER_PLUGINS" "$DOCKER_CONFIG/cli-plugins"
    DOCKER_BUILDKIT=1
  fi
  unshare --net --mount dockerd --config-file "$SCRATCH/daemon.json" --host "$DOCKER_HOST" --pidfile "$SCRATCH/docker.pid" \
    --data-root "$SCRATCH/docker-data" --exec-root "$SCRATCH/run" --exec-opt native.cgroupdriver=cgroupfs \
    --cgroup-parent "/$DOCKER_CGROUP" &>"$RESULTS_DIR/dockerd.log" &
  host_pids[docker]=$!
  eventually docker info

  in_network "${host_pids[docker]}" ip link set lo up
  in_network "${host_pids[docker]}" ip address add "$HOST_IP/32" dev lo
}

# start_client ENGINE: links another network namespace to the host. It appends what containers `record` to $EVENTS.
start_client() {
  local host=${host_pids[$1]} client
  install -D /dev/stdin "$SCRATCH/www/cgi-bin/record" <<SCRIPT
#!/bin/sh
echo "\$QUERY_STRING" >>$EVENTS
printf 'Content-Type: text/plain\r\n\r\n'
SCRIPT

  unshare --net busybox httpd -f -h "$SCRATCH/www" &
  client=$!
  client_pids[$1]=$client
  eventually prints busybox cat "/proc/$client/comm"

  in_network "$host" ip link add client up type veth peer name eth0 netns "$client"
  in_network "$host" ip address add "$SECOND_HOST_IP/24" dev client
  in_network "$client" ip link set eth0 up
  in_network "$client" ip address add "$CLIENT_IP/24" dev eth0
  in_network "$client" ip route add default via "$SECOND_HOST_IP"
}

# start_registry ENGINE: serves the same images at localhost:5000 of each host.
start_registry() {
  echo "{version: 0.1, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}, http: {addr: ':5000'}}" >"$SCRATCH/registry.yaml"
  nsenter --net --target "${host_pids[$1]}" docker-registry serve "$SCRATCH/registry.yaml" &>/dev/null &
  eventually in_network "${host_pids[$1]}" curl --fail --noproxy '*' localhost:5000/v2/
}

publish_base_image() {
  add_shell
  add_binaries /usr/bin/perl
  install image/{record,serve,udp-server} "$ROOTFS/bin"
  install -D image/peer "$ROOTFS/www/cgi-bin/peer"

  mkdir -m 1777 "$ROOTFS/tmp"
  mkdir -p "$ROOTFS/etc"
  printf '%s\n' root:x:0:0::/root:/bin/sh app:x:1000:1001::/var/lib/app:/bin/sh >"$ROOTFS/etc/passwd"
  printf '%s\n' root:x:0: app:x:1001: staff:x:50:app media:x:60: >"$ROOTFS/etc/group"

  tar -C "$ROOTFS" --mode a+rX -c . |
    docker import --change 'CMD ["serve"]' --change "ENV PATH=/usr/bin:/bin CLIENT_IP=$CLIENT_IP" - 127.0.0.1:5000/box
  docker push --quiet 127.0.0.1:5000/box
}

# Ironclad must not find the project or its images in Docker.
reset_docker() {
  docker ps --all --quiet | xargs --no-run-if-empty docker rm --force
  docker volume ls --quiet | xargs --no-run-if-empty docker volume rm
  docker system prune --all --force
}

# run_scenario SCENARIO ENGINE: writes the observations to SCENARIO.ENGINE, and all else to SCENARIO.ENGINE.log.
run_scenario() {
  local result=$RESULTS_DIR/$1.$2
  step "$1 on $2"
  reset_docker >/dev/null
  : >"$EVENTS"

  ENGINE=$2 CLIENT_PID=${client_pids[$2]} in_network "${host_pids[$2]}" \
    ./run-scenario.sh "$1" "$SCRATCH/$2/$1" 3>"$result" &>"$result.log" </dev/null && return

  problem "$1 did not finish on $2:"$'\n'"$(tail -n 15 "$result.log" | sed 's/^/    /')"
  return 1
}

observe_docker() {
  local stamp=$RESULTS_DIR/$1.docker.sha256 checksum
  # The scenario NAME-upload sources the scenario NAME.
  checksum=$(cat run-scenario.sh attributes.sh image/* "scenarios/${1%-upload}"*.sh | sha256sum)
  ! grep -qsxF "$checksum" "$stamp" || return 0

  rm -f "$stamp"
  run_scenario "$1" docker && echo "$checksum" >"$stamp"
}

problem() { echo "$1" | tee --append "$SCRATCH/problems"; }

is_documented() {
  [[ $(awk '/^## / {section = $0} section == "## Differences from Docker" && /^\|/' "$PAGE") == *"$1"* ]]
}

# value_of KEY FILE
value_of() { awk -v prefix="$1: " 'index($0, prefix) == 1 {print substr($0, length(prefix) + 1)}' "$2"; }

# required_phrase SCENARIO KEY: prints what the table must say for a difference to be accepted, or nothing if it cannot be.
required_phrase() {
  if [[ $2 == services.* ]] && grep -Eq "(warning|error): $2\b" "$RESULTS_DIR/$1.ironclad.log"; then
    echo "\`${2##*.}\`"
  else
    value_of "$1/$2" accepted.txt
  fi
}

# check_keys SCENARIO: an `exec` that loses its output must not pass.
check_keys() {
  local difference
  difference=$(diff <(cut -d: -f1 "$RESULTS_DIR/$1.docker") <(cut -d: -f1 "$RESULTS_DIR/$1.ironclad")) ||
    problem "$1 has other keys on Ironclad: $difference"
}

# compare SCENARIO: compares what Ironclad has observed, even if it did not finish.
compare() {
  local key actual expected phrase difference
  while read -r key actual; do
    key=${key%:}
    expected=$(value_of "$key" "$RESULTS_DIR/$1.docker")
    phrase=$(required_phrase "$1" "$key")
    difference="$1/$key: Docker '$expected', Ironclad '$actual'"

    if [ "$actual" = "$expected" ]; then
      [ -z "$(value_of "$1/$key" accepted.txt)" ] || problem "$1/$key does not differ. Remove it from accepted.txt."
    elif [ -z "$phrase" ]; then
      problem "$difference"
    elif is_documented "$phrase"; then
      echo "accepted: $difference"
    else
      problem "$difference. The table of differences lacks: $phrase"
    fi
  done <"$RESULTS_DIR/$1.ironclad"
}

# Prints the service attributes of the specification's schema, which Docker Compose embeds.
specified_attributes() {
  { echo '{' && LC_ALL=C sed -n '/id": "compose_spec.json"/,$ { /^}/q; p }' "$DOCKER_COMPOSE" && echo '}'; } |
    jq --raw-output '."$defs".service.properties | keys[]'
}

# A scenario covers an attribute with a helper of attributes.sh, or names it in a comment `# Attributes: ...`.
check_coverage() {
  local specified covered attribute
  specified=$(specified_attributes)
  covered=$(sed -En 's/^# Attributes: //p; s/^ *(attribute|must_be_reported) (\w+).*/\2/p' scenarios/*.sh)

  for attribute in $specified; do
    grep -qw "$attribute" <<<"$covered" || problem "no scenario covers the attribute $attribute"
  done
}

scenarios=("$@")
[ $# -gt 0 ] || mapfile -t scenarios < <(basename --suffix .sh scenarios/*.sh | grep -E "${SCENARIOS:-.}")
mkdir -p "$RESULTS_DIR"
check_coverage

step "start Docker, the registries and the clients"
start_docker
for engine in docker ironclad; do
  start_client $engine
  start_registry $engine
done
publish_base_image

for scenario in "${scenarios[@]}"; do
  if observe_docker "$scenario" && [[ $ENGINES == *ironclad* ]]; then
    run_scenario "$scenario" ironclad && check_keys "$scenario"
    compare "$scenario"
  fi
done

step "summary"
[ ! -s "$SCRATCH/problems" ] || fail "the comparison found these problems:"$'\n'"$(cat "$SCRATCH/problems")"
echo "no unexpected differences"
