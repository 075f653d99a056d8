#!/usr/bin/env bash
# Sends the same requests through Ironclad, nginx and Traefik, and compares what clients and backends see. Where both
# references agree, Ironclad must too, unless accepted.txt gives the reason.
#
# SCENARIOS is a regular expression that selects scenarios by name. VERBOSE=1 also shows where the references disagree.
source "$(dirname "$0")/../lib.sh"
trap 'status=$?; kill $(jobs -p); wait; rm -rf "$SCRATCH"; exit $status' EXIT

ADDRESS=$(node_ip)
export ADDRESS SCRATCH

# issue NAME [OPTION...]: creates a client certificate. Without extensions, it is X.509 v1 before OpenSSL 3.2.
issue() {
  openssl req -new -key "$SCRATCH/client.key" -subj "/O=Shop/CN=$1/emailAddress=ann@example.org" |
    /usr/bin/openssl x509 -req -CA "$SCRATCH/tls.crt" -CAkey "$SCRATCH/tls.key" -out "$SCRATCH/$1.crt" "${@:2}" 2>/dev/null
}

# site NAME PORT [ANNOTATION...]: serves NAME.edge.test. nginx.conf and traefik-routes.yaml have the same sites.
site() {
  local annotations=(ssl-redirect=false "${@:3}")
  kubectl apply -f - <<YAML
{apiVersion: v1, kind: List, items: [
  {apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {ports: [{port: 80}]}},
  {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: $1, labels: {kubernetes.io/service-name: $1}},
   addressType: IPv4, ports: [{port: $2}], endpoints: [{addresses: [$ADDRESS]}]}]}
YAML
  kubectl create ingress "$1" --rule "$1.edge.test/*=$1:80,tls=edge" \
    "${annotations[@]/#/--annotation=nginx.ingress.kubernetes.io/}"
}

step "create the certificates"
self_signed_certificate '*.edge.test'
openssl genrsa -out "$SCRATCH/client.key"
issue v1
issue v3 -extfile <(echo extendedKeyUsage=clientAuth)
issue server-only -extfile <(echo extendedKeyUsage=serverAuth)
issue expired -days 0
openssl req -x509 -key "$SCRATCH/client.key" -subj /CN=pinned -out "$SCRATCH/pinned.crt"
openssl req -x509 -key "$SCRATCH/client.key" -subj '/CN=*.edge.test' -out "$SCRATCH/foreign.crt"
issue forged -CA "$SCRATCH/foreign.crt" -CAkey "$SCRATCH/client.key"
cat "$SCRATCH"/{tls,pinned}.crt >"$SCRATCH/ca.crt"

step "start the proxies"
kubectl create secret generic edge --type kubernetes.io/tls --from-file="$SCRATCH"/{tls.crt,tls.key,ca.crt}
site http 7000
site unbuffered 7000 proxy-request-buffering=off
site https 7001 backend-protocol=HTTPS
site grpc 7002 backend-protocol=GRPC
site grpcs 7003 backend-protocol=GRPCS
site mtls 7000 auth-tls-secret=edge auth-tls-pass-certificate-to-upstream=true
site down 7009

sed "s/ADDRESS/$ADDRESS/" nginx.conf >"$SCRATCH/nginx.conf"
"$CACHE_DIR/ironclad-nginx/usr/sbin/nginx" -p "$SCRATCH" -c nginx.conf -e nginx.log &
"$CONDA_DIR/bin/traefik" --providers.file.filename=traefik-routes.yaml --global.checkNewVersion=false \
  --entryPoints.http.address=:9080 --entryPoints.https.address=:9443 >"$SCRATCH/traefik.log" &

step "connect a remote client through a slow link"
unshare --net sleep infinity &
export REMOTE_PID=$!
eventually test ! "/proc/$REMOTE_PID/ns/net" -ef /proc/self/ns/net
ip link add slow type veth peer name eth0 netns "$REMOTE_PID"
ip address add 198.51.100.1/24 dev slow
ip link set slow up
tc qdisc add dev slow root tbf rate 768kbit burst 16k latency 5s
nsenter --net --target "$REMOTE_PID" ip -batch - <<COMMANDS
address add 198.51.100.2/24 dev eth0
link set eth0 up
route add default via 198.51.100.1
COMMANDS

for port in 80 8080 9080; do
  eventually prints 502 curl -s --noproxy '*' -o /dev/null -w '%{http_code}' -H 'Host: down.edge.test' "$ADDRESS:$port"
done

step "compare"
"$CACHE_DIR/ironclad-nodejs/bin/node" judge.mjs
