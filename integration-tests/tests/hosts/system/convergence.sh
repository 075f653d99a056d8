# What system.sh expects after each repair. These checks run without `set -e`.
# shellcheck shell=bash disable=SC2034,SC2154

WEB_REPLICAS=3

# Checks what an administrator would wait for before repeating a command. A host that is being replaced may be missing.
hosts_are_back() {
    local host
    for host in "${ALL_HOSTS[@]}"; do
        [ "$operation $target" != "replace_host $host" ] || continue
        kubectl wait --timeout 0 --for condition=Ready "node/$host" "host/$host" || return
        prints '^$' kubectl get "node/$host" -o 'jsonpath={.spec.taints}' || return
        has_reported_since_repair "$host" || return
    done
}

has_reported_since_repair() {
    local reported
    reported=$(kubectl get "host/$1" -o 'jsonpath={.status.heartbeatTime}') || return
    (($(date --date "$reported" +%s) > $(awk '$2 == "repaired" { time = $1 } END { print time + 0 }' "$SCRATCH/timeline")))
}

# has_no_leftovers POD_UID...: checks on a host that all mounts and processes belong to these pods, or to a daemon.
has_no_leftovers() {
    local mounts patterns=(-e '^$' -e /containerd/) uid name
    for uid in "$@"; do patterns+=(-e "$uid"); done
    mounts=$(cut -d' ' -f2 /proc/1/mounts | grep ^/var/lib/ironclad/node/ || true)
    fails grep -v "${patterns[@]}" <<<"$mounts" || return

    # Each pod has a sandbox and one container.
    prints "^$(($# * 2))$" awk '/rootfs$/ { count++ } END { print count + 0 }' <<<"$mounts" || return
    prints "^$#$" awk '/^nsfs / { count++ } END { print count + 0 }' /proc/1/mounts || return
    prints "^$#$" sh -c 'pgrep containerd-shim | wc --lines' || return
    for name in restic rsync runc; do fails pgrep --list-full --exact $name || return; done
    fails pgrep --list-full --runstates T,Z . || return
    prints '^$' systemctl list-units --failed --no-legend
}

# Checks that systemd has not had to kill a daemon that was stopping, and is not about to.
has_no_stop_timeout() {
    prints '^$' systemctl list-units --state deactivating --no-legend 'ironclad*' || return
    fails grep "^ironclad.*'stop-sigterm' timed out" < <(journalctl --quiet --boot --output cat _PID=1)
}

rejects_revoked_tokens() {
    local token number
    for token in "$SCRATCH"/revoked/*; do
        [ -e "$token" ] || continue
        for number in 1 2 3; do
            prints '^401$' curl --silent --max-time 10 --output /dev/null --write-out '%{http_code}' --cacert "$SCRATCH/pki/ca.crt" \
                --oauth2-bearer "$(<"$token")" "https://10.83.0.$number:6443/api" || return
        done
    done
}

has_converged() {
    local pods host uids
    site_works shop || return
    pods=$(kubectl get pods --all-namespaces --no-headers -o custom-columns=:spec.nodeName,:metadata.uid,:status.phase) || return
    prints "^$((WEB_REPLICAS + 1))$" grep --count -v -e Failed -e Succeeded <<<"$pods" || return
    operation='' target='' hosts_are_back || return
    remote why --all-namespaces --exit-code || return
    rejects_revoked_tokens || return

    for host in "${ALL_HOSTS[@]}"; do
        mapfile -t uids < <(awk -v host="$host" '$1 == host && $3 == "Running" { print $2 }' <<<"$pods")
        echo "on $host:"
        at "$host" has_no_leftovers "${uids[@]}" || return
        at "$host" has_no_stop_timeout || return
        prints "^$version " at "$host" cat /usr/local/share/ironclad/release || return
        at "$host" ironclad status >"$SCRATCH/status" || { cat "$SCRATCH/status" && return 1; }
    done
    prints '^3$' grep --count -E ' (leader|follower) .* ok$' < <(at n1 ironclad cluster status)
}
