#!/usr/bin/env bash
# The built-in controller gets certificates from Pebble, with external account binding. Knot is the DNS server.
source "$(dirname "$0")/../lib.sh"

LIFETIME_SECONDS=90
address=$(node_ip)
nameserver=$(awk '$1 == "nameserver" { print $2; exit }' /etc/resolv.conf)
trap 'status=$?; [ $status = 0 ] || show_cluster; kill $(jobs -p); wait; rm -rf "$SCRATCH"; exit $status' EXIT

# The test has its own network namespace, in which Knot takes the address of the host's resolver.
start_dns() {
  ip address replace "$nameserver" dev lo
  openssl rand -base64 32 >"$SCRATCH/tsig.key"
  cat >"$SCRATCH/test.zone" <<ZONE
@ 1 SOA ns admin 1 60 60 60 1
@ 1 NS ns
*.public 1 A $address
ZONE
  cat >"$SCRATCH/knot.conf" <<YAML
server:
  listen: $nameserver@53
  rundir: $SCRATCH
database:
  storage: $SCRATCH
key:
  - id: acme
    algorithm: hmac-sha256
    secret: $(cat "$SCRATCH/tsig.key")
acl:
  - id: acme
    key: acme
    action: update
zone:
  - domain: test
    file: $SCRATCH/test.zone
    acl: acme
YAML
  /usr/sbin/knotd --config "$SCRATCH/knot.conf" &
}

start_pebble() {
  self_signed_certificate localhost
  openssl rand 32 | basenc --base64url | tr -d = >"$SCRATCH/eab.key"
  cat >"$SCRATCH/pebble.json" <<JSON
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80,
  "certificate": "$SCRATCH/tls.crt", "privateKey": "$SCRATCH/tls.key",
  "externalAccountBindingRequired": true, "externalAccountMACKeys": {"team": "$(cat "$SCRATCH/eab.key")"},
  "profiles": {"default": {"validityPeriod": $LIFETIME_SECONDS}}}}
JSON
  PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 "$GO_BIN/pebble" -config "$SCRATCH/pebble.json" -dnsserver "$nameserver:53" >"$SCRATCH/pebble.log" &
  eventually curl -fsS --insecure -o "$SCRATCH/root.crt" https://127.0.0.1:15000/roots/0
}

turn_on_acme() {
  cat >"$CLUSTER_DIR/ironclad.toml" <<TOML
[ingress.acme]
directory = "https://localhost:14000/dir"
ca_file = "$SCRATCH/tls.crt"
eab_key_id = "team"
eab_key_file = "$SCRATCH/eab.key"

[ingress.acme.dns01]
server = "$nameserver:53"
zones = ["test"]
namespaces = ["private"]
key_name = "acme"
key_file = "$SCRATCH/tsig.key"
propagation_s = 0
TOML
  restart_control_plane --acme-email admin@example.org
}

# publish NAMESPACE NAME HOST
publish() { kubectl create ingress -n "$1" "$2" --rule "$3/*=web:80,tls=$2" --annotation kubernetes.io/tls-acme=true; }

get() { curl -sS --max-time 5 --cacert "$SCRATCH/root.crt" --resolve "$1:443:$address" -w ' %{http_code}' "https://$1"; }
certificate() { field '.data.tls\.crt' secret "$@"; }
why() { ironclad why "$@" || true; }
orders() { grep -c 'POST /order-plz' "$SCRATCH/pebble.log"; }

start_dns
start_pebble
start_demo web
kubectl create namespace private
kubectl create namespace other

step "ask for a certificate while ACME is off"
publish default shop shop.public.test
eventually prints '*--acme-email*' why ingress/shop

step "issue by HTTP-01"
turn_on_acme
eventually prints '*web* 200' get shop.public.test
first=$(certificate shop)

step "issue a wildcard by DNS-01"
publish private all '*.private.test'
eventually prints '* 503' get any.private.test
kubectl delete ingress -n private all

step "order nothing for a name that does not reach the cluster, another namespace's name, or a user's Secret"
kubectl create secret generic own --from-literal tls.key=precious
publish default own own.public.test
publish default lost lost.test
publish other stolen shop.public.test
publish other wildcard '*.other.test'
eventually prints '*is not replaced*' why ingress/own
eventually prints '*does not reach this cluster*' why ingress/lost
eventually prints '*so this one gets no certificate for it*' kubectl get events -n other
eventually prints '*Use another host name*' why -n other ingress/stolen
eventually prints '*needs DNS-01*' why -n other ingress/wildcard
prints '' kubectl get secrets -n other -o name
prints "$(printf precious | base64)" field '.data.tls\.key' secret own

step "renew without a failed request"
restart_control_plane
deadline=$((SECONDS + LIFETIME_SECONDS))
while [ $SECONDS -lt $deadline ]; do
  prints '*web* 200' get shop.public.test
  sleep 1
done
[ "$(certificate shop)" != "$first" ] || fail "the certificate was not renewed"

step "back off across a restart when the CA rejects an order"
kubectl delete ingress --all --all-namespaces
restart_control_plane --set ingress.acme.self_check=false
before=$(orders)
publish default lost lost.test
eventually prints '*the CA reports*The next attempt is at*' why ingress/lost
kubectl delete events --all
restart_control_plane
eventually prints '*the CA reports*The next attempt is at*' why ingress/lost
prints $((before + 1)) orders
