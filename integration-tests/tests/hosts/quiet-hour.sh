#!/bin/bash
# An hour of deployments, scaling, restarts and clean reboots sends no notification. $MINUTES overrides the duration.
# The argument is a flag for `ironclad install`. The database is on n1, so only n2 and n3 reboot.
source "$(dirname "$0")/monitored.sh"

layout=${1:-}
PAUSE_SECONDS=${PAUSE_SECONDS:-40}
REBOOT_SECONDS=120

# The time within which a problem would have been notified.
NOTIFICATION_SECONDS=120

# write_project WEB_RELEASE DATABASE_RELEASE
write_project() {
    mkdir -p /shop
    cat >/shop/compose.yaml <<YAML
services:
  web:
    image: app:1
    command: [app]
    expose: [8000]
    environment: &environment {RELEASE: '$1', SECRET_KEY: key, PGHOST: db, PGUSER: shop, PGPASSWORD: secret, PGDATABASE: postgres}
    depends_on: [db]
    deploy: {replicas: 3}
    x-ironclad: {host: shop.example}
  worker:
    image: app:1
    command: [app, work]
    restart: always
    environment: *environment
  db:
    image: app:1
    command: [database]
    expose: [5432]
    environment: {RELEASE: '$2'}
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.hostname == n1]}}
volumes:
  data:
YAML
}

compose() { on n1 env --chdir /shop ironclad compose "$@"; }
release_web() { on n1 write_project $((++web_release)) "$database_release" && compose up; }
release_database() { on n1 write_project "$web_release" $((++database_release)) && compose up; }
release() { kubectl set env -n "$1" deployment/web RELEASE="$SECONDS" STARTUP_SECONDS="$2" && wait_for_rollout "$1"; }
rollout() { kubectl rollout "$2" -n "$1" deployment/web && wait_for_rollout "$1"; }
scale() { kubectl scale -n "$1" deployment/web --replicas "$2" && wait_for_rollout "$1"; }
create_preview() { deploy_site preview '' '' && wait_for_rollout preview; }
drain() { kubectl drain "$1" --ignore-daemonsets --delete-emptydir-data --timeout 120s; }

# restart_unit HOST DAEMON
restart_unit() {
    if [ -n "$layout" ]; then on "$1" systemctl restart ironclad; else on "$1" systemctl restart "ironclad-$2"; fi
}

reboot_host() {
    local init=$1_init
    save_boot_command "$1"
    on "$1" systemctl reboot || true
    WAIT_SECONDS=300 eventually test ! -e "/proc/${!init}" || return
    ip link set "$1" down 2>/dev/null

    say "$1 is off"
    sleep $REBOOT_SECONDS
    power_on "$1" && eventually on "$1" wait_until_ready "node/$1"
}

OPERATIONS=(
    'release blog 0' 'reboot_host n3' 'release wiki 5' release_web 'on n1 ironclad restart' 'scale blog 6'
    'on n2 systemctl restart ironclad.target' release_database 'scale blog 3' 'restart_unit n1 host-agent' create_preview
    'drain n2' 'reboot_host n2' 'kubectl uncordon n2' 'release blog 20' 'kubectl delete namespace preview'
    'on n1 systemctl restart ironclad.target' 'compose up --scale worker=3' 'rollout blog undo' 'on n3 ironclad restart'
    'rollout wiki restart' 'restart_unit n2 ingress' 'compose restart web' 'reboot_host n2' 'restart_unit n1 node-agent'
    'on n2 ironclad restart' 'restart_unit n3 apiserver'
)

# Prints the messages that have arrived since the last call.
report_messages() {
    print_messages $((reported + 1)) | sed 's/^/FALSE ALARM: /'
    reported=$(wc --lines <"$SCRATCH/messages")
}

web_release=0 database_release=0 reported=0 failed_operations=0
start_cluster "$layout" 300 shop.example
deploy_site blog 'replicas: 3' "$(spread_over_hosts)"
deploy_site wiki 'strategy: {type: Recreate}' 'nodeSelector: {kubernetes.io/hostname: n1}'
run release_web
start_notifications
start_visitor shop https
start_visitor blog
start_visitor wiki

end=$((SECONDS + ${MINUTES:-60} * 60))
for ((count = 0; SECONDS < end; count++)); do
    read -ra operation <<<"${OPERATIONS[count % ${#OPERATIONS[@]}]}"
    say "${operation[*]} (load $(cut -d' ' -f1 /proc/loadavg))"
    "${operation[@]}" || say "FAILED OPERATION $((++failed_operations)): ${operation[*]}"
    sleep "$PAUSE_SECONDS"
    report_messages
done

kubectl uncordon n2
sleep $NOTIFICATION_SECONDS
report_messages
for site in shop blog wiki; do
    say "$site: $(grep -c failed "$SCRATCH/visits/$site" || true) of $(wc --lines <"$SCRATCH/visits/$site") requests failed"
done
longest_gap=$(now | cat "$SCRATCH/heartbeats" - | awk 'NR > 1 && $1 - last > gap { gap = $1 - last } { last = $1 } END { print gap }')
say "$count operations, $failed_operations failed, $reported messages, at most $longest_gap s between heartbeats"

# Silence counts only if the checks ran, the backups were taken and the webhook works.
((reported == 0 && failed_operations == 0 && longest_gap < 180))
prints 'shop .* scheduled' on n1 ironclad backup list
check_webhook
on n1 check_no_problem_is_open
