#!/usr/bin/env bash
# Writes cold.ld of `ironclad` and of the node agent anew: the functions that neither starting nor idling runs (ADR 20).
# Usage, as root: cold-code.sh DIR IMAGES, with release programs that have their symbols in DIR and the static pause and demo in IMAGES.
set -euo pipefail
[ -n "${IN_NAMESPACE:-}" ] || IN_NAMESPACE=1 exec unshare --net "$0" "$@"
export LC_ALL=C
programs=$1 images=$2 crates=$(dirname "$0")/../crates work=$(mktemp -d)
# The linker tries each on every function, and further ones gain little.
PATTERNS=2500

ironclad() { "$programs/ironclad" "$@" --data-dir "$work/data"; }
clean() {
  ironclad down --purge
  rm -rf "$work"
}
trap clean EXIT

# trace PROGRAM ARGUMENT...: runs it until its node has been ready for a while, and writes the functions that ran to $work/ran.
trace() {
  valgrind -q --tool=callgrind --demangle=no --compress-strings=no --fair-sched=yes --callgrind-out-file="$work/calls.%p" \
    "$programs/$1" "${@:2}" &
  local traced=$!
  until ironclad get nodes 2>/dev/null | grep -w Ready; do
    kill -0 $traced
    sleep 1
  done
  sleep 70
  kill $traced && wait $traced
  sed -n "s/^fn=\([^']*\).*/\1/p" "$work/calls.$traced" >"$work/ran"
  ironclad down --purge
}

# functions PROGRAM: name without its hash, whether it ran, bytes; by name.
functions() {
  nm --print-size --numeric-sort --radix=d "$programs/$1" | grep -i ' t ' >"$work/symbols"
  # One function may have several names.
  awk 'FNR == 1 { file++ } file == 1 { named[$1] } file == 2 && ($4 in named) { ran[$1] }
    file == 3 && NF == 4 { sub(/17h[0-9a-f]+E.*/, "17h", $4); print $4, ($1 in ran), (counted[$1]++ ? 0 : $2 + 0) }' \
    "$work/ran" "$work/symbols" "$work/symbols" | sort -k1,1
}

# The shortest beginnings of names that none has that ran, each with the bytes that it stands for.
beginnings() {
  awk 'function common(a, b,  n) { while (n < length(a) && substr(a, n + 1, 1) == substr(b, n + 1, 1)) n++; return n }
    { name[NR] = $1; ran[NR] = $2; size[NR] = $3; if ($2) before = $1; shared[NR] = common($1, before) }
    END {
      for (i = NR; i; i--) {
        if (ran[i]) after = name[i]
        n = common(name[i], after); if (shared[i] > n) n = shared[i]
        if (n < length(name[i])) bytes[substr(name[i], 1, n + 1)] += size[i]
      }
      for (beginning in bytes) print bytes[beginning], beginning
    }'
}

linker_script() {
  echo '/* Written by deploy/cold-code.sh. If it is out of date the program takes more memory, and nothing else happens. */'
  echo 'SECTIONS { .text.unlikely : { *(.text.unlikely.*) } .text.cold : { *('
  functions "$1" | beginnings | sort -rn | awk -v most=$PATTERNS 'NR <= most { print ".text." $2 "*" }' | sort
  echo ') } } INSERT AFTER .text;'
}

ip link add uplink type veth peer name nowhere
for link in lo uplink nowhere; do ip link set $link up; done
ip address add 192.0.2.2/24 dev uplink
ip route add default via 192.0.2.1

trace ironclad up --data-dir "$work/data"
linker_script ironclad >"$crates/cli/cold.ld"

ironclad up --detach --no-node
pki=$work/data/pki
trace ironclad-node-agent --set "tls.ca=$pki/ca.crt" --set "tls.cert=$pki/admin.crt" --set "tls.key=$pki/admin.key" \
  --set "serving.ca=$pki/ca.crt" --set "serving.cert=$pki/apiserver.crt" --set "serving.key=$pki/apiserver.key" \
  --set "data_dir=$work/data/node" --set node_ip=192.0.2.2 --set "images_dir=$images" --set cgroup_root=cold-code
find /sys/fs/cgroup -depth -type d -path '*/cold-code*' -delete
linker_script ironclad-node-agent >"$crates/node-agent/cold.ld"
