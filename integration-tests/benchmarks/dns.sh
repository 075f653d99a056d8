#!/bin/sh
# Benchmarks ironclad-dns against Debian's dnsmasq and BIND with the same records. The server runs on one core
# and dnsperf on another.
# usage: dns.sh DIRECTORY_OF_RELEASE_BINARIES [SECONDS_EACH] [SERVICES]
#
# Columns: server, queries per second, lost queries, mean latency, CPU time per query.
set -eu
bin=$1 seconds=${2:-10} services=${3:-10000} port=25353
data=$(mktemp -d)
pid=''
trap 'stop; rm -rf "$data"' EXIT

stop() {
    [ -z "$pid" ] || kill "$pid" 2>/dev/null || true
    [ -z "$pid" ] || wait "$pid" 2>/dev/null || true
    pid=''
}

# Query mix: 70% Service A records, 10% AAAA with no data, 20% NXDOMAIN as caused by search path expansion.
awk -v n="$services" 'BEGIN {
    for (i = 0; i < n; i++) {
        name = "s" i ".ns.svc.cluster.local"
        print name, (i % 10 == 7 ? "AAAA" : "A") > "'"$data"'/hits"
        if (i % 10 > 7) name = name ".ns.svc.cluster.local"
        print name, (i % 10 == 7 ? "AAAA" : "A")
        ip = "10." 96 + int(i / 65536) "." int(i / 256) % 256 "." i % 256
        print ip, "s" i ".ns.svc.cluster.local" > "'"$data"'/hosts"
        print "s" i ".ns.svc IN A", ip > "'"$data"'/records"
    }
}' >"$data/queries"
# shellcheck disable=SC2016 # $TTL is a directive of the zone file.
printf '$TTL 5\n@ IN SOA ns.dns hostmaster 1 7200 1800 86400 5\n@ IN NS ns.dns\nns.dns IN A 10.96.0.10\n' |
    cat - "$data/records" >"$data/zone"
cat >"$data/named.conf" <<END
options { directory "$data"; pid-file none; listen-on port $port { 127.0.0.1; }; listen-on-v6 { none; }; recursion no; };
controls { };
zone "cluster.local" { type primary; file "$data/zone"; };
END

measure() {
    name=$1
    shift
    taskset -c 0 "$@" >>"$data/log" 2>&1 &
    pid=$!
    tries=0
    until dnsperf -s 127.0.0.1 -p $port -d "$data/hits" -n 1 -l 1 2>/dev/null | grep -q 'NOERROR [1-9]'; do
        tries=$((tries + 1))
        [ $tries -lt 30 ] || { cat "$data/log"; exit 1; }
    done
    ticks=$(awk '{print $14 + $15}' "/proc/$pid/stat")
    taskset -c 1 dnsperf -s 127.0.0.1 -p $port -d "$data/queries" -l "$seconds" -c 16 -q 256 >"$data/output"
    ticks=$(($(awk '{print $14 + $15}' "/proc/$pid/stat") - ticks))
    awk -v name="$name" -v ticks="$ticks" -v hz="$(getconf CLK_TCK)" '
        /Queries completed/ { done = $3 }
        /Queries lost/ { lost = $3 }
        /Queries per second/ { rate = $4 }
        /Average Latency/ { mean = $4 }
        END { printf "| %s | %d | %d | %.2f ms | %.1f us |\n", name, rate, lost, mean * 1000, ticks / hz / done * 1e6 }' "$data/output"
    stop
}

measure ironclad "$bin/examples/serve_zone" 127.0.0.1:$port "$services"
measure dnsmasq dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --local=/cluster.local/ --user=root \
    --addn-hosts="$data/hosts" --port=$port --listen-address=127.0.0.1 --bind-interfaces --pid-file= --local-ttl=5
measure BIND named -f -n 1 -c "$data/named.conf"
measure 'ironclad, again' "$bin/examples/serve_zone" 127.0.0.1:$port "$services"
