#!/bin/sh
# Benchmarks the Ingress controller against Debian's nginx and Traefik, which must be in PATH. They alternate, proxy to
# the same backend and use all cores.
# usage: ingress.sh DIRECTORY_OF_RELEASE_BINARIES [SECONDS_EACH] [ROUNDS]
#
# Columns: server, load, requests per second, p50, p99, proxy CPU time per request. Each value is the median
# across rounds, because host noise exceeds the difference between them.
set -eu
bin=$1 seconds=${2:-2} rounds=${3:-9} port=26080
here=$(cd "$(dirname "$0")/../../crates/ingress" && pwd)
cert=$here/tests/shop.crt key=$here/tests/shop.key
data=$(mktemp -d)
pids=''
trap 'for pid in $pids; do kill "$pid" 2>/dev/null || true; wait "$pid" 2>/dev/null || true; done; rm -rf "$data"' EXIT

text=$(head -c 1024 /dev/zero | tr '\0' x)
common="daemon off; error_log $data/error.log; events { worker_connections 4096; }"
paths="access_log off; client_body_temp_path $data/t1; proxy_temp_path $data/t2; fastcgi_temp_path $data/t3; uwsgi_temp_path $data/t4; scgi_temp_path $data/t5;"
cat >"$data/pod.conf" <<END
pid $data/pod.pid; worker_processes 1; $common
http { $paths keepalive_requests 1000000; server { listen 127.0.0.1:$port; location / { return 200 "$text"; } } }
END
cat >"$data/nginx.conf" <<END
pid $data/nginx.pid; worker_processes auto; $common
http {
    $paths keepalive_requests 1000000;
    upstream pods { server 127.0.0.1:$port; keepalive 256; keepalive_requests 1000000; }
    server {
        listen 127.0.0.1:$((port + 1));
        listen 127.0.0.1:$((port + 2)) ssl http2;
        ssl_protocols TLSv1.3; # matches ironclad-ingress
        ssl_certificate $cert; ssl_certificate_key $key;
        location / {
            proxy_pass http://pods; proxy_http_version 1.1; proxy_set_header Connection "";
            proxy_set_header Host \$host; proxy_set_header X-Real-IP \$remote_addr;
            proxy_set_header X-Forwarded-For \$remote_addr; proxy_set_header X-Forwarded-Proto \$scheme;
            proxy_set_header X-Forwarded-Host \$http_host; # matches ironclad-ingress
        }
    }
}
END
cat >"$data/traefik.yaml" <<END
http:
  routers:
    plain: {entryPoints: [plain], rule: "Host(\`localhost\`)", service: pods}
    tls: {entryPoints: [tls], rule: "Host(\`localhost\`)", service: pods, tls: {}}
  services: {pods: {loadBalancer: {servers: [{url: "http://127.0.0.1:$port"}]}}}
tls: {stores: {default: {defaultCertificate: {certFile: $cert, keyFile: $key}}}}
END
traefik --global.checknewversion=false --providers.file.filename="$data/traefik.yaml" \
    --entrypoints.plain.address=127.0.0.1:$((port + 5)) --entrypoints.tls.address=127.0.0.1:$((port + 6)) >/dev/null &
traefik=$!
nginx -c "$data/pod.conf" &
pids="$traefik $!"
nginx -c "$data/nginx.conf" &
nginx=$!
"$bin/examples/serve_ingress" 127.0.0.1:$((port + 3)) 127.0.0.1:$((port + 4)) $port "$cert" "$key" &
ours=$!
pids="$pids $nginx $ours"
for n in 1 2 3 4 5 6; do
    tries=0
    until curl -fsko /dev/null "http$([ $((n % 2)) = 1 ] || echo s)://localhost:$((port + n))/"; do
        tries=$((tries + 1))
        [ $tries -lt 100 ]
        sleep 0.1
    done
done

# Prints the cumulative CPU time of a server and its workers, in clock ticks.
ticks() {
    # shellcheck disable=SC2046 # word splitting is intended
    cat "/proc/$1/stat" $(pgrep -P "$1" | sed 's|.*|/proc/&/stat|') | awk '{ sum += $14 + $15 } END { print sum }'
}

# Prints the requests per second, p50 and p99 in milliseconds, and the number of requests.
load_http1() {
    wrk --latency -t 1 -c "$connections" -d "$seconds" "$1" >"$data/output"
    if grep -E 'Non-2xx|Socket errors' "$data/output" >&2; then exit 1; fi
    awk 'function ms(time) { return time * (time ~ /us/ ? 0.001 : time ~ /ms/ ? 1 : 1000) }
        / 50% / { p50 = ms($2) } / 99% / { p99 = ms($2) } /requests in/ { done = $1 } /Requests\/sec/ { rate = $2 }
        END { print rate, p50, p99, done }' "$data/output"
}

# The same, with eight streams on each connection.
load_http2() {
    rm -f "$data/output"
    h2load -c "$connections" -m 8 -D "$seconds" --log-file "$data/output" "$1" >/dev/null
    sort -n -k 3 "$data/output" | awk -v seconds="$seconds" '$2 != 200 { exit 1 } { ms[NR] = $3 / 1000 }
        END { print NR / seconds, ms[int(NR / 2)], ms[int(NR * 0.99)], NR }'
}

measure() {
    name=$1 pid=$2 url=$3
    before=$(ticks "$pid")
    result=$("load_$protocol" "$url")
    echo "$result" | awk -v ticks=$(($(ticks "$pid") - before)) -v hz="$(getconf CLK_TCK)" \
        '{ printf "%d %.2f %.2f %.1f\n", $1, $2, $3, ticks / hz / $4 * 1e6 }' >>"$data/$name.rounds"
}

# median SERVER COLUMN
median() {
    cut -d ' ' -f "$2" "$data/$1.rounds" | sort -n | sed -n "$(((rounds + 1) / 2))p"
}

for load in 'HTTP/1.1, 64 connections:http1:64:http:1' 'HTTP/1.1 with TLS, 64 connections:http1:64:https:2' \
    'HTTP/2 with TLS, 8 connections:http2:8:https:2' 'HTTP/1.1, 1 connection:http1:1:http:1'; do
    IFS=: read -r label protocol connections scheme offset <<END
$load
END
    for _ in $(seq "$rounds"); do
        measure nginx "$nginx" "$scheme://localhost:$((port + offset))/"
        measure ironclad "$ours" "$scheme://localhost:$((port + offset + 2))/"
        measure traefik "$traefik" "$scheme://localhost:$((port + offset + 4))/"
    done
    for name in ironclad nginx traefik; do
        echo "| $name | $label | $(median $name 1) | $(median $name 2) ms | $(median $name 3) ms | $(median $name 4) us |"
    done
    rm "$data"/*.rounds
done
