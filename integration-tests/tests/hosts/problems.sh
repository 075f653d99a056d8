#!/bin/bash
# Injects the 30 faults of monitored/faults.sh while visitors use the sites. Each fault that they notice, or that stops
# backups, must be notified in time and close after the repair. All but three must be notified with their cause.
#
# The argument is a flag for `ironclad install`. $FAULTS is a regex that selects faults, and the checks `idle` and `stale`.
source "$(dirname "$0")/monitored.sh"
source "$(dirname "$0")/monitored/faults.sh"

layout=${1:-}
BACKUP_INTERVAL_SECONDS=60
NOTIFICATION_SECONDS_MAX=120
UNNAMED_CAUSES_MAX=3

# How long a fault stays beyond the limit, to tell a late notification from none.
OVERTIME_SECONDS=30

# A node keeps the DiskPressure condition for five minutes after the repair.
CLOSE_SECONDS_MAX=420

# The failover of the site's address costs a visitor this many requests, and needs no notification.
UNNOTICED_FAILURES_MAX=3

is_selected() { [[ $1 =~ ${FAULTS:-.} ]]; }
miss() { say "MISS: $*" | tee --append "$SCRATCH/misses"; }

# entries FILTER: applies a jq filter to the list of what has opened and closed since $started, in namespaces that match $scope.
entries() {
    jq --raw-output --slurp --argjson started "$started" --arg scope "${scope?}" '
        def site: (.command | capture(" -n (?<name>[^ ]+)").name) // .namespace // "";
        def text: "\(.reason) \(.root.kind)/\(.root.name): \(.cause) \(.change // "")" | gsub("\n"; " ");
        [.[] | select(.time >= $started) | {time} + ((.closed[] | .open = false), (.opened[] | .open = true))
             | select(site | test($scope))] | '"$1" "$SCRATCH/messages"
}

still_open() { entries 'group_by([.namespace, .name])[] | last | select(.open) | text'; }
failed_visits() { awk -v started="$started" '$1 >= started && $2 != "ok"' "$SCRATCH/visits/$site"; }
names_cause() { grep -Ei -- "${CAUSES[$fault]//HOST/\\b${victim:-}\\b}" >/dev/null; }
is_named_by() { entries ".[] | select(.open and .time <= $1) | text" | names_cause; }

# Prints when the first request failed or the first backup was missed, or nothing.
first_failure() {
    if [[ $fault == bucket_* ]]; then
        find "$SCRATCH/s3" -name '*.tar.gz' -printf '%Ts\n' |
            awk -v due="$started" -v interval=$BACKUP_INTERVAL_SECONDS '$1 + interval > due { due = $1 + interval } END { print due }'
    else
        failed_visits | awk -v unnoticed=$UNNOTICED_FAILURES_MAX 'NR == 1 { first = $1 } END { if (NR > unnoticed) print first }'
    fi
}

# Waits for a message with the cause, or for the deadline. Sets $failed_at, $delay and $named.
wait_for_notification() {
    local deadline notified_at
    named=no
    while sleep 5; do
        failed_at=$(first_failure)
        deadline=$((${failed_at:-$started} + NOTIFICATION_SECONDS_MAX))
        if is_named_by $deadline; then named=yes && break; fi
        (($(now) < deadline + OVERTIME_SECONDS)) || break
    done

    # An earlier message without the cause may be about the previous fault.
    local earliest=${failed_at:-$started}
    [ "$named" = no ] || earliest=$started
    notified_at=$(entries "map(select(.open and .time >= $earliest))[0].time // empty")
    delay=${notified_at:+$((notified_at - ${failed_at:-$started}))}
}

# Prints what the visitor and the administrator have seen.
print_evidence() {
    say "$fault in $site ${victim:-}: notified after ${delay:-no} s, cause named: $named, load $(cut -d' ' -f1 /proc/loadavg)"
    [[ $fault == bucket_* ]] || failed_visits | cut -d' ' -f3- | sort | uniq --count
    entries ".[] | select(.open) | \"    +\(.time - $started)s \(text) Next: \(.command)\""
    [ "$named" = no ] || return 0

    on "${hosts[-1]}" timeout 30 ironclad why -n "$site" "${scheme:-http}://$site.example/" 2>&1 | sed 's/^/    | /' || true
}

# Injects $fault, judges the messages, and repairs it.
judge() {
    local started failed_at delay named repaired_at closed=never victim=''
    started=$(now)
    "break_$fault" >/dev/null
    wait_for_notification
    cat <<<"$(print_evidence)"

    if [ -n "$failed_at" ] && { [ -z "$delay" ] || ((delay > NOTIFICATION_SECONDS_MAX)); }; then miss "$fault was not notified in time"; fi
    if [ "$fault" = sender_dies ]; then check_one_entry; fi
    if [ -n "$delay" ] && [ -z "$(still_open)" ]; then miss "$fault was reported as resolved before its repair"; fi

    if is_defined "repair_$fault"; then "repair_$fault"; else in_site rollout undo deployment/web; fi >/dev/null
    repaired_at=$(now)
    if [[ $fault != bucket_* ]]; then
        WAIT_SECONDS=$CLOSE_SECONDS_MAX eventually site_works "$site" || miss "$fault: the site did not recover"
    fi
    if WAIT_SECONDS=$CLOSE_SECONDS_MAX eventually prints '^$' still_open; then closed=$(($(now) - repaired_at)); else miss "$fault did not close"; fi

    say "$fault: closed after $closed s"
    printf '%-22s %-8s %-9s %-7s %-6s %s\n' "$fault" "$([ -n "$failed_at" ] && echo yes || echo no)" "${delay:-never}" "$closed" "$named" \
        "$(entries 'map(select(.open) | text) | join(" + ")')" >>"$SCRATCH/results"
}

# Leaves the dead host's pods and routes the time to be notified too.
check_one_entry() {
    while (($(now) < started + NOTIFICATION_SECONDS_MAX + OVERTIME_SECONDS)); do sleep 1; done
    prints '^1$' entries 'map(select(.open)) | length' || miss "one dead node is not one entry: $(entries '.[] | select(.open) | text')"
}

# Starts the site's visitor, and waits until the site has a history of good requests and no problem from its start.
open_site() {
    wait_for_rollout "$site"
    start_visitor "$site" "${scheme:-http}"
    eventually prints '[0-9]{2}' grep -c ' ok$' "$SCRATCH/visits/$site"
    started=0 scope="^$site$" eventually prints '^$' still_open
}

close_site() { rm "$SCRATCH/sites/$site" && kubectl delete namespace "$site" --wait=false >/dev/null; }

try_site_fault() {
    if is_defined "prepare_$fault"; then "prepare_$fault"; else deploy_app; fi >/dev/null
    open_site
    scope="^$site$" judge
    close_site
}

try_backup_fault() { site=shop scope='^(|shop|kube-system)$' judge; }

try_host_fault() {
    CONTAINER_FIELDS='env: [{name: PGHOST, value: db.shop}]' eventually deploy_site "$site" 'replicas: 3' "$(spread_over_hosts)"
    open_site

    # The previous fault may have failed a backup, whose Problem has not opened yet.
    on n1 check_no_problem_is_open
    scope='' judge
    eventually kubectl wait nodes --all --for condition=Ready
    close_site
}

problem_versions() {
    kubectl get problems,clusterproblems,notificationreports --all-namespaces \
        -o 'jsonpath={range .items[*]}{.kind}/{.metadata.name}@{.metadata.resourceVersion} {end}'
}

check_idle() {
    local before
    before=$(problem_versions)
    sleep 60
    prints "^$before$" problem_versions || miss "an idle cluster writes"
    say "idle: $before"
}

# signal_host_agents SIGNAL
signal_host_agents() { for host in "${hosts[@]}"; do on "$host" systemctl kill --signal "$1" ironclad-host-agent; done; }
says_stale() { { "$@" 2>&1 || true; } | grep -i stale; }
has_heartbeat_after() { awk -v time="$1" '$1 > time { found = 1 } END { exit !found }' "$SCRATCH/heartbeats"; }

check_stale() {
    local frozen_at

    # systemd's watchdog would replace a frozen agent.
    for host in "${hosts[@]}"; do on "$host" systemctl service-watchdogs no; done
    signal_host_agents STOP
    frozen_at=$(($(now) + 2))

    eventually says_stale on n1 ironclad why || miss "why does not say that the list is stale"
    WAIT_SECONDS=20 eventually says_stale on n1 ironclad status || miss "status does not say that the list is stale"
    WAIT_SECONDS=20 eventually says_stale kubectl --server https://10.83.0.1:6443 get problems -A ||
        miss "kubectl does not say that the list is stale"
    fails on n1 has_no_problem || miss "a stale list passes for an empty one"
    fails has_heartbeat_after $frozen_at || miss "the heartbeat goes on without checks"
    say "stale: checked $(($(now) - frozen_at)) s after the freeze"

    signal_host_agents CONT
    for host in "${hosts[@]}"; do on "$host" systemctl service-watchdogs yes; done
    eventually has_heartbeat_after $frozen_at || miss "the heartbeat does not resume"
}

start_cluster "$layout" $BACKUP_INTERVAL_SECONDS unused.example
POLL_SECONDS=3 WAIT_SECONDS=180
touch "$SCRATCH"/{results,misses}
create_private_ca
start_partner
start_s3_with_another_key

kubectl create namespace shop
kubectl config set-context --current --namespace shop
create_claim db local-path 1Gi
site=shop deploy_database 'persistentVolumeClaim: {claimName: db}' 'nodeSelector: {kubernetes.io/hostname: n1}'
start_notifications
eventually prints 'shop .* scheduled' on n1 ironclad backup list
run on n1 check_no_problem_is_open

# The names of the sites give no cause away.
count=0
for wave in "${WAVES[@]}"; do
    declare -A judges=()
    for fault in $wave; do
        is_selected "$fault" || continue
        site=site$((++count))
        if [[ $fault == bucket_* ]]; then try_backup_fault; else try_site_fault; fi &
        judges[$fault]=$!
    done
    for fault in "${!judges[@]}"; do wait "${judges[$fault]}" || miss "$fault could not be tried"; done
done

if is_selected idle; then check_idle; fi

# In one process, the API server would freeze too.
if is_selected stale && [ -z "$layout" ]; then check_stale; fi

for fault in "${HOST_FAULTS[@]}"; do
    is_selected "$fault" || continue
    site=site$((++count))
    try_host_fault
done

unnamed=$(awk '$5 == "no"' "$SCRATCH/results" | wc --lines)
((unnamed <= UNNAMED_CAUSES_MAX)) || miss "$unnamed of $count faults were not notified with their cause"
printf '%-22s %-8s %-9s %-7s %-6s %s\n' FAULT NOTICED NOTIFIED CLOSED NAMED MESSAGES
cat "$SCRATCH"/{results,misses}
[ ! -s "$SCRATCH/misses" ]
on n1 check_no_problem_is_open
