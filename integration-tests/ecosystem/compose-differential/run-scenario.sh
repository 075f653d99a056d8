#!/usr/bin/env bash
# Usage: run-scenario.sh SCENARIO PROJECT_DIR
#
# Runs a scenario on $ENGINE, and writes its observations to file descriptor 3. test.sh sets the environment.
# A command that fails outside of an observation stops the scenario.
set -euo pipefail
umask 022
SUITE_DIR=$(dirname "$(realpath "$0")")
source "$SUITE_DIR/attributes.sh"

COMMAND_TIMEOUT_SECONDS=150
SETTLE_SECONDS=15
IRONCLAD_UP_FLAGS=()

# The log stays reachable where a scenario captures a command's errors.
exec 4>&2

compose() {
  local command=(ironclad compose)
  [ "$ENGINE" = ironclad ] || command=("$DOCKER_COMPOSE")

  echo "+ [${SECONDS}s] compose $*" >&4
  timeout $COMMAND_TIMEOUT_SECONDS "${command[@]}" "$@"
}

up() {
  # ecosystem/compose tests crashes that come late.
  [ "$ENGINE" = docker ] || set -- --monitor 2s "${IRONCLAD_UP_FLAGS[@]}" "$@"
  compose up -d "$@"
}

# Writes compose.yaml from standard input, which can use the anchor `box`.
project() {
  echo 'x-box: &box {image: "localhost:5000/box", stop_grace_period: 1s}' >compose.yaml
  cat >>compose.yaml
}

# build_image TAG INSTRUCTION...: adds to the base image, in Docker's local store.
build_image() {
  local instructions=("${@:2}")
  printf '%s\n' 'FROM 127.0.0.1:5000/box' "${instructions[@]//$'\n'/ }" | docker build --quiet --network none --tag "$1" -
}

# publish NAME INSTRUCTION...: creates localhost:5000/NAME. Pushing under another host name leaves Docker's own tag alone.
publish() {
  build_image "127.0.0.1:5000/$1" "${@:2}"
  docker push --quiet "127.0.0.1:5000/$1"
}

# inside SERVICE SCRIPT
inside() { compose exec -T "$1" sh -c "$2"; }

outside() { nsenter --net --target "$CLIENT_PID" "$@"; }

# count EVENT: prints how often containers have recorded the event.
count() { grep -cx "$1" "$EVENTS" || true; }

# events PREFIX: prints the rest of each recorded event with the prefix, oldest first.
events() { sed -n "s/^$1-//p" "$EVENTS"; }

# Prints a command's output on one line, followed by "failed" if it fails.
one_line() { { "$@" || echo ' failed'; } | tr -s '[:space:]' ' ' | sed 's/^ //; s/ $//'; }

succeeds() { if "$@" >&2; then echo yes; else echo no; fi; }
exit_code() { if "$@" >&2; then echo 0; else echo $?; fi; }

# observe KEY COMMAND...
observe() { echo "$1: $(one_line "${@:2}")" >&3; }

# settles KEY VALUE COMMAND...: observes a command once it prints the value, or after SETTLE_SECONDS.
# If Docker never gives the value, the scenario is wrong.
settles() {
  local deadline=$((SECONDS + SETTLE_SECONDS)) value
  while value=$(one_line "${@:3}") && [ "$value" != "$2" ] && [ $SECONDS -lt $deadline ]; do
    sleep 0.3
  done

  echo "$1: $value" >&3
  if [ "$ENGINE" = docker ] && [ "$value" != "$2" ]; then
    echo "$1 is '$value', but the scenario expects '$2'" && return 1
  fi
}

# observe_inside SERVICE [PREFIX]: observes each line `KEY SCRIPT` of standard input, with a single `exec`.
observe_inside() {
  local key probe script=
  while read -r key probe; do
    script+="echo '${2:-}$key:' \$( ($probe) || echo ' failed')"$'\n'
  done

  inside "$1" "$script" </dev/null >&3
}

clean_up() {
  jobs -p | xargs --no-run-if-empty kill || true
  compose down --volumes --remove-orphans &>/dev/null || true
}

mkdir -p "$2"
cd "$2"
trap clean_up EXIT
# shellcheck source=/dev/null
source "$SUITE_DIR/scenarios/$1.sh"
