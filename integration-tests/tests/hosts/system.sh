#!/bin/bash
# Tests the whole system: three control-plane hosts and a worker behind NAT run a Compose app with PostgreSQL, while a
# visitor commits rows and a client writes Secrets. Each round runs an operation, injects a fault into it, and repairs the
# fault. system/judge.py then checks four invariants. See "The test of the whole system" in CONTRIBUTING.md.
#
# The argument is --one-process, or --injected-bugs, which passes only if each invariant is found to be violated.
#
#   $SEED      repeats the schedule of an earlier run
#   $MINUTES   after which no round begins
#   $SCHEDULE  a file with the rounds, as system/schedule.py prints them
#   $EVIDENCE  a directory that gets the timeline, the clients' records and the journals

# The hosts' disks are mounted only here.
[ -n "${HAS_MOUNT_NAMESPACE:-}" ] || HAS_MOUNT_NAMESPACE=1 exec unshare --mount "$0" "$@"

# Both libraries create a scratch directory.
source "$(dirname "$0")/releases.sh"
rmdir "$SCRATCH"
source "$(dirname "$0")/monitored.sh"

source "$(dirname "$0")/system/hosts.sh"
source "$(dirname "$0")/system/operations.sh"
source "$(dirname "$0")/system/faults.sh"
source "$(dirname "$0")/system/convergence.sh"

PARTS=$(dirname "$0")/system
BACKUP_INTERVAL_SECONDS=180

# This allows for the five minutes of a crash loop's back-off or of DiskPressure, and for the next backup.
CONVERGENCE_SECONDS=${CONVERGENCE_SECONDS:-540}

# record EVENT [DETAIL...]: adds to the timeline.
record() {
    echo "$(now) $*" >>"$SCRATCH/timeline"
    say "$*"
}

set_up() {
    local host
    mkdir "$SCRATCH/revoked"
    start_internet shop.example
    prepare_releases
    publish_release
    put_behind_nat 4
    for host in "${ALL_HOSTS[@]}"; do adopt_host "$host"; done

    at n1 tee --append /etc/ironclad/ironclad.toml <<<$'[cluster]\npod_encryption = "wireguard"\nrecovery = "fast"' >/dev/null
    run at n1 ironclad install ${layout:+"$layout"} --api-vip $API_VIP --load-balancer-pools $SITE/32
    for host in n2 n3 n4; do operator=n1 run join_host $host; done
    export_credentials n1
    use_bucket $BACKUP_INTERVAL_SECONDS

    # The second release gives the first rollback a target.
    round=first run deploy
    round=second run deploy
    kubectl exec -n shop db-0 -- sync -f /data
    VISIT_INTERVAL_S=0.5 start_notifications
    start_visitor shop https

    WRITE_RESOURCE=secrets WRITE_INTERVAL_S=1 "$(dirname "$0")/clients.py" write "$SCRATCH/pki" 10.83.0.{1,2,3} >"$SCRATCH/writes" &
}

# Runs $operation, and prints its output if it fails.
attempt() {
    if "$operation" &>"$SCRATCH/output"; then
        record succeeded "$operation"
    else
        record failed "$operation"
        tail -n 8 "$SCRATCH/output" | sed 's/^/    | /'
        return 1
    fi
}

# converges CHECK: waits for a check to pass, and records if it does not.
converges() {
    local output
    output=$(WAIT_SECONDS=$CONVERGENCE_SECONDS POLL_SECONDS=5 eventually "$1") && return 0
    record diverged "$1"
    echo "$output"
    return 1
}

# Sets $is_converged.
play_round() {
    local command victim database
    database=$(database_node)
    victims=${victims/database/$database}
    record round "$round" "$operation" "$target" "$operator" "$fault" "$victims" "$delay" "$duration" "$daemon"
    record database "$database"

    if is_defined "prepare_$operation"; then "prepare_$operation"; fi
    record started "$operation" "$target"
    attempt || exit &
    command=$!

    sleep "$delay"
    record broken "$fault" "$victims"
    for victim in ${victims//,/ }; do "break_$fault"; done
    sleep "$duration"
    for victim in ${victims//,/ }; do "repair_$fault"; done
    record repaired "$fault" "$victims"

    # A command may fail during a fault. The documented remedy is to repeat it, and that must work the first time.
    is_converged=no
    if ! wait $command; then
        converges hosts_are_back || return 0
        attempt || { record diverged "repeating $operation" && return 0; }
    fi
    converges has_converged || return 0
    record converged
    is_converged=yes
}

# Reads back what the clients have written, and checks the invariants over the whole timeline.
judge() {
    local number
    record audited
    query shop 'select id from visits' >"$SCRATCH/stored-commits" || rm "$SCRATCH/stored-commits"
    for number in 1 2 3; do
        kubectl --server "https://10.83.0.$number:6443" get secrets --no-headers --chunk-size 0 | cut -d' ' -f1 \
            >"$SCRATCH/stored-writes-n$number" || rm "$SCRATCH/stored-writes-n$number"
    done

    "$PARTS/judge.py" "$SCRATCH" | tee "$SCRATCH/verdict"
}

save_evidence() {
    local host
    mkdir -p "$EVIDENCE"
    cp -r "$SCRATCH"/{timeline,messages,visits,commits,writes,stored-*} "$EVIDENCE"
    for host in "${ALL_HOSTS[@]}"; do at "$host" journalctl --no-pager --output short-precise >"$EVIDENCE/$host.log" || true; done
}

play_schedule() {
    local end=$((SECONDS + ${MINUTES:-45} * 60)) is_converged=yes
    while ((SECONDS < end)) && [ $is_converged = yes ] && read -r operation target operator fault victims delay duration daemon <&3; do
        [[ $operation != \#* ]] || continue
        ((++round))
        play_round 3<&-
        judge
        [ -z "${EVIDENCE:-}" ] || save_evidence
    done 3<"$SCHEDULE"
}

layout='' fsync=on round=0
case ${1:-} in
    --one-process) layout=$1 ;;
    --injected-bugs) SCHEDULE=$PARTS/injected-bugs.txt fsync=off ;;
esac
if [ -z "${SCHEDULE:-}" ]; then
    say "SEED=${SEED:=$RANDOM}"
    SCHEDULE=$SCRATCH/schedule
    "$PARTS/schedule.py" "$SEED" >"$SCHEDULE"
fi

set_up
record installed
converges has_converged
play_schedule

if [ "${1:-}" = --injected-bugs ]; then
    for invariant in durability availability detection convergence; do prints "^VIOLATED $invariant" cat "$SCRATCH/verdict"; done
else
    fails grep --quiet ^VIOLATED "$SCRATCH/verdict"
fi
