# Helpers for the storage drills, which run PostgreSQL under pgbench. Source this file.
# shellcheck shell=bash disable=SC2034
source "$(dirname "$0")/steps.sh"
source "$(dirname "$0")/../../ecosystem/images.sh"

CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}
POSTGRESQL=$(printf '%s\n' /usr/lib/postgresql/* | sort -V | tail -n 1)
SCRATCH=$(mktemp -d)
ROOTFS=$SCRATCH/rootfs
WAIT_SECONDS=120
export KUBECONFIG=$SCRATCH/kubeconfig PGUSER=postgres PGDATABASE=postgres PGCONNECT_TIMEOUT=5 PATH=$POSTGRESQL/bin:$PATH

# The hosts that run Ironclad.
hosts=()

clean_up() {
    local status=$? host
    trap - ERR
    set +e
    if [ $status != 0 ]; then
        kubectl get pods,pvc,pv --all-namespaces -o wide
        kubectl events --all-namespaces --types Warning | tail -n 20
        for host in "${hosts[@]}"; do on "$host" print_journal; done
    fi

    jobs -p | xargs --no-run-if-empty kill 2>/dev/null
    # Loop devices belong to the kernel that all hosts share.
    for host in "${hosts[@]}"; do on "$host" detach_loop_devices; done
    rm -rf "$SCRATCH"
}
trap clean_up EXIT

# A real host has these in devtmpfs.
create_loop_devices() {
    mknod /dev/loop-control c 10 237
    for number in {0..63}; do mknod /dev/loop"$number" b 7 "$number"; done
}

detach_loop_devices() {
    for image in /var/lib/ironclad/local-path/*/disk.img /mnt/*/*/disk.img; do
        losetup --list --noheadings --output NAME --associated "$image" | xargs --no-run-if-empty losetup --detach
    done
}

# add_disk DIR FILE_SYSTEM SIZE
add_disk() {
    mkdir -p "$1" && truncate --size "$3" "$1.img"
    "mkfs.$2" -q "$1.img" >/dev/null
    mount -o loop "$1.img" "$1"
}

# prepare_host HOST: puts the VolumeSnapshot CRDs where the package does.
prepare_host() {
    local crds=$CACHE_DIR/ironclad-ecosystem-go/modules/github.com/kubernetes-csi/external-snapshotter/client/v8/config/crd
    on "$1" create_loop_devices
    on "$1" mkdir -p /usr/share/ironclad/snapshot-api /etc/ironclad
    (cd "$crds" && tar -c snapshot.storage.k8s.io_*.yaml) | on "$1" tar -C /usr/share/ironclad/snapshot-api -x
    hosts+=("$1")
}

# use_cluster HOST: points kubectl at the API server of a host.
use_cluster() {
    on "$1" ironclad kubeconfig | sed "s|server: .*|server: https://10.83.0.${1#n}:6443|" >"$KUBECONFIG"
}

# load_postgresql HOST [FLAG...]
load_postgresql() {
    if [ ! -e "$SCRATCH/image.tar" ]; then
        mkdir "$ROOTFS"
        add_shell
        add_directories "$POSTGRESQL" /usr/share/{postgresql,zoneinfo}
        ln -s "$POSTGRESQL" "$ROOTFS/postgresql"
        install -d -o 1000 -g 1000 "$ROOTFS/data"
        write_image postgresql sh >"$SCRATCH/image.tar"
    fi
    on "$1" ironclad image load "${@:2}" - <"$SCRATCH/image.tar"
}

# create_claim NAME CLASS SIZE [FIELDS]
create_claim() {
    kubectl apply -f - <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
      spec: {storageClassName: $2, accessModes: [ReadWriteOnce], resources: {requests: {storage: $3}}, ${4:-}}}"
}

# start_database NAME [POD_ANNOTATIONS]: runs PostgreSQL on the claim NAME. It initializes an empty volume.
# $WAL_CLAIM names a second claim for the WAL.
start_database() {
    local wal_volume="" wal_mount=""
    if [ -n "${WAL_CLAIM:-}" ]; then
        wal_volume="{name: wal, persistentVolumeClaim: {claimName: $WAL_CLAIM}}" wal_mount="{name: wal, mountPath: /wal}"
    fi

    kubectl apply -f - <<YAML
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: $1}
spec:
  selector: {matchLabels: {app: $1}}
  template:
    metadata: {labels: {app: $1}, annotations: {${2:-}}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}, $wal_volume]
      containers:
        - name: db
          image: ecosystem/postgresql:1
          env: [{name: PGDATA, value: /data/pg}]
          args:
            - -ec
            - |
              [ -e /data/pg ] || /postgresql/bin/initdb --username postgres --data-checksums --no-sync ${WAL_CLAIM:+--waldir /wal/pg} >/dev/null
              echo 'host all all all trust' >/data/pg/pg_hba.conf
              /postgresql/bin/postgres -h '*' -k /tmp -c max_wal_size=64MB &
              trap 'kill -INT \$!; wait' TERM
              wait
          volumeMounts: [{name: data, mountPath: /data}, $wal_mount]
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
YAML
}

# Lets this script connect to pod IPs.
trust_this_client() {
    [ -n "$(kubectl get clusterconfig cluster -o 'jsonpath={.spec.trustedNetworks[*]}')" ] ||
        on "${hosts[0]}" ironclad config set cluster.trusted_networks=10.83.0.254/32 >&2
}

# connect NAME: waits for a database, and points the PostgreSQL clients at it.
connect() {
    eventually prints True kubectl get pod "$1-0" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    read -r PGHOST gateway < <(kubectl get pod "$1-0" -o 'jsonpath={.status.podIP} {.status.hostIP}{"\n"}')
    export PGHOST
    ip route replace "$PGHOST" via "$gateway"
    trust_this_client
    eventually sql 'select 1'
}

sql() { psql --no-psqlrc --quiet --no-align --tuples-only --command "$1"; }
in_pod() { kubectl exec "$1-0" -- sh -ec "$2"; }
node_of() { kubectl get pod "$1-0" -o 'jsonpath={.spec.nodeName}'; }
volume_of() { kubectl get pvc "$1" -o 'jsonpath={.spec.volumeName}'; }

# Prints the phase of each move, and the claim that it is copying.
progress() { kubectl get volumemoves -o 'jsonpath={range .items[*]}{.status.phase} {.status.progress.claimName}{"\n"}{end}'; }

create_tables() {
    pgbench --initialize --scale 3 --quiet 2>/dev/null
    sql 'alter table pgbench_history add id bigserial primary key; create extension amcheck'
}

# Starts pgbench, and waits until it has committed transactions.
start_load() {
    local before
    before=$(sql 'select count(*) from pgbench_history')
    pgbench --no-vacuum --client 3 --rate 150 --time 600 >"$SCRATCH/pgbench" 2>&1 &
    load=$!
    eventually prints t sql "select count(*) > $before + 200 from pgbench_history"
}

stop_load() {
    kill "$load" 2>/dev/null || true
    wait "$load" || true
}

# Notes the transactions that are committed now. A snapshot or backup that begins later must have them all.
mark_recovery_point() {
    sql 'select id from pgbench_history' | sort >"$SCRATCH/committed"
    [ -s "$SCRATCH/committed" ]
}

# check_database NAME: checks the structure, that no transaction is partial, and that none before the mark is lost.
check_database() {
    connect "$1"
    pg_amcheck --heapallindexed --parent-check
    prints '^1$' sql 'select count(distinct total) from (
        select sum(abalance) as total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers union all
        select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) as totals'
    prints '^0$' wc --lines < <(comm -23 "$SCRATCH/committed" <(sql 'select id from pgbench_history' | sort))
}

# Adds files that a careless copy would damage or follow to the only volume of this host whose claim is $1.
add_difficult_files() (
    cd /var/lib/ironclad/local-path/*_"$1"
    mkdir files && cd files
    echo linked >first && ln first second && chown 123:456 first && chmod 4750 first
    setfattr --name user.color --value blue first
    truncate --size 200M sparse && echo end >>sparse
    ln -s /etc outside && ln -s $'caf\xe9' latin1 && mkfifo pipe && ln pipe second-pipe
    setfattr --no-dereference --name trusted.color --value red outside
    setfattr --name $'user.caf\xe9' --value black sparse
    touch --date @10000000000 future
    perl -MSocket -e 'socket S, AF_UNIX, SOCK_STREAM, 0; bind S, pack_sockaddr_un "socket" or die'
)

check_difficult_files() (
    cd /var/lib/ironclad/local-path/*_"$1"/files
    prints '^2 123:456 4750$' stat --format '%h %u:%g %a' second
    prints '^blue$' getfattr --only-values --name user.color second
    prints '^/etc$' readlink outside
    [ "$(readlink latin1)" = $'caf\xe9' ]
    prints '^red$' getfattr --no-dereference --only-values --name trusted.color outside
    prints '^black$' getfattr --only-values --name $'user.caf\xe9' sparse
    prints '^10000000000$' stat --format %Y future
    test -S socket -a pipe -ef second-pipe
    [ -p pipe ] && [ "$(tail --bytes 4 sparse)" = end ] && (($(du -k sparse | cut -f1) < 10000))
)

# rejected REGEX COMMAND...: checks that a command fails, and that a line of its output matches.
rejected() {
    local output
    ! output=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$output" && return 0
    echo "expected the error /$1/ from '${*:2}', got: $output" && return 1
}

# crash UNIT: kills the main process of a service. systemd starts it again.
crash() { systemctl kill --kill-whom main --signal KILL "$1"; }

# Kills every process of a host, as a power failure would.
power_off() {
    local init=$1_init host remaining=()
    save_boot_command "$1"
    kill -KILL "${!init}"
    for host in "${hosts[@]}"; do [ "$host" = "$1" ] || remaining+=("$host"); done
    hosts=("${remaining[@]}")
    ip link set "$1" down
}

# start_pebble ADDRESS NAME...: runs an ACME server, for which the names resolve to the address.
start_pebble() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -addext subjectAltName=IP:10.83.0.254 \
        -addext basicConstraints=CA:false -keyout "$SCRATCH/pebble.key" -out "$SCRATCH/pebble.crt" 2>/dev/null
    echo "{\"pebble\": {\"listenAddress\": \":14000\", \"managementListenAddress\": \":15000\", \"httpPort\": 80,
      \"certificate\": \"$SCRATCH/pebble.crt\", \"privateKey\": \"$SCRATCH/pebble.key\"}}" >"$SCRATCH/pebble.json"
    echo "$*" >"$SCRATCH/hosts"

    PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 unshare --mount sh -c \
        "mount --bind $SCRATCH/hosts /etc/hosts && exec /usr/bin/pebble -config $SCRATCH/pebble.json" >"$SCRATCH/pebble.log" &
    eventually fetch --insecure --output "$SCRATCH/root.crt" https://127.0.0.1:15000/roots/0
}

# Serves a bucket from $SCRATCH/s3.
start_s3() {
    mkdir -p "$SCRATCH/s3/bucket"
    "$CACHE_DIR/ironclad-rclone/bin/rclone" serve s3 --config '' --addr 10.83.0.254:9000 --auth-key drill-id,drill-secret \
        "$SCRATCH/s3" 2>/dev/null &
    s3=$!
    eventually curl --silent 10.83.0.254:9000
}

# Gives a new cluster its bucket, or tells a new host where to restore from. It declines a recovery key.
configure_s3() {
    printf '%s\n' '[backup]' 'allow_unencrypted = true' '[backup.s3]' 'url = "s3://bucket/lab"' 'endpoint = "http://10.83.0.254:9000"' \
        'access_key_id = "drill-id"' 'secret_access_key = "drill-secret"' >/etc/ironclad/ironclad.toml
    chmod 600 /etc/ironclad/ironclad.toml
}
