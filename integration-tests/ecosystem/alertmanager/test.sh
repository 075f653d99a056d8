#!/usr/bin/env bash
# Alertmanager gets the test message, and an alert that fires while a problem is open and resolves after the repair.
source "$(dirname "$0")/../lib.sh"

PACKAGE=$CACHE_DIR/ironclad-alertmanager
URL=http://127.0.0.1:9093
ALERT=SelectorMatchesNoPods

# alerts NAME FILTER: applies a jq filter to the list of the active alerts with a name.
alerts() { curl --silent --show-error --fail "$URL/api/v2/alerts?filter=alertname=$1" | jq --raw-output "$2"; }

start_alertmanager() {
  echo '{route: {receiver: none}, receivers: [{name: none}]}' >"$SCRATCH/alertmanager.yaml"

  # Debian's build reads its templates from /usr/share.
  setpriv --pdeathsig KILL unshare --mount sh -c "mount --bind '$PACKAGE/usr/share' /usr/share && exec \"\$@\"" sh \
    "$PACKAGE/usr/bin/prometheus-alertmanager" --log.level warn \
    --config.file "$SCRATCH/alertmanager.yaml" --storage.path "$SCRATCH/data" \
    --web.listen-address "${URL#http://}" --cluster.listen-address '' &
  alertmanager=$!
  eventually curl --silent --fail $URL/-/ready
}

step "the test message arrives"
start_alertmanager
ironclad notify set --format alertmanager --name production $URL
ironclad notify test
prints production alerts Test '.[].labels.cluster'

step "a problem fires an alert"
kubectl create service clusterip web --tcp 80:8080
eventually prints 1 alerts $ALERT length
alerts $ALERT '.[]'
prints "production default $(field '.items[0].metadata.name' problems)" alerts $ALERT '.[].labels | "\(.cluster) \(.namespace) \(.problem)"'
prints '*app=web*' alerts $ALERT '.[].annotations'
prints '*ironclad why -n default service/web*' alerts $ALERT '.[].annotations'
fingerprint=$(alerts $ALERT '.[].fingerprint')

restart_control_plane

step "Alertmanager forgets its alerts in a restart, and gets the same one again"
kill "$alertmanager" && wait "$alertmanager"
start_alertmanager
eventually prints "$fingerprint" alerts $ALERT '.[].fingerprint'

step "the repair resolves the alert before it expires"
expiry=$(date +%s --date "$(alerts $ALERT '.[].endsAt')")
kubectl delete service web
eventually prints 0 alerts $ALERT length
((EPOCHSECONDS < expiry)) || fail "the alert has only expired"
