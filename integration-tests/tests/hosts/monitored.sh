# Helpers for the drills of notifications: three control-plane hosts, and the internet around them, with a
# registry, a CA, a bucket, a webhook and visitors. Source this file.
# shellcheck shell=bash
source "$(dirname "$0")/storage.sh"

SITE=10.83.0.200
API_VIP=10.83.0.100
OUTSIDE=10.83.0.254

now() { echo "$EPOCHSECONDS"; }
is_defined() { declare -F "$1" >/dev/null; }
say() { echo "# [$(date +%T)] $*"; }

# block TABLE HOOK RULE: adds a firewall rule.
block() { nft "add table inet $1; add chain inet $1 $2 { type filter hook $2 priority -300; }; add rule inet $1 $2 $3"; }
unblock() { nft delete table inet "$1"; }

# Serves the image app:1. Its commands are `app` and `database`, which is durable only with FSYNC=on.
start_registry() {
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}, http: {addr: '$OUTSIDE:5000'}}" >"$SCRATCH/registry.yaml"
    docker-registry serve "$SCRATCH/registry.yaml" &>/dev/null &

    mkdir "$ROOTFS"
    add_shell
    add_binaries /usr/bin/python3 "$POSTGRESQL/bin/psql"
    add_directories "$POSTGRESQL"/{bin/{initdb,postgres},lib/{plpgsql,dict_snowball}.so} /usr/share/{postgresql,zoneinfo}
    add_directories "$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
    rm -rf "$ROOTFS"/usr/lib/python3*/{config-*,test}
    install -d -o 1000 -g 1000 "$ROOTFS/data"
    sed '1i #!/usr/bin/python3' "$(dirname "$0")/monitored/app.py" | install /dev/stdin "$ROOTFS/bin/app"
    install /dev/stdin "$ROOTFS/bin/database" <<SH
#!/bin/sh -e
export PGDATA=/data/pg PATH=$POSTGRESQL/bin:\$PATH
if [ ! -e \$PGDATA ]; then
    initdb --username postgres --no-sync --wal-segsize 1
    echo 'host all all all password' >>\$PGDATA/pg_hba.conf
    echo "set password_encryption = md5; create user shop password 'secret';" \
        "create table visits (id bigserial); alter table visits owner to shop" | postgres --single postgres
fi
exec postgres -h '*' -k /tmp -c fsync=\${FSYNC:-off} -c jit=off
SH

    write_image app env >"$SCRATCH/image.tar"
    eventually fetch $OUTSIDE:5000/v2/
    skopeo copy --quiet --dest-tls-verify=false "docker-archive:$SCRATCH/image.tar" "docker://$OUTSIDE:5000/library/app:1"
    rm "$SCRATCH/image.tar"
}

# Gives a host a disk of its own at each boot, so that its free space does not depend on what else the real host does.
add_data_disk() {
    truncate --size 40G /data.img
    mkfs.ext4 -q -m 0 -E lazy_journal_init=1 /data.img
    mkdir -p /var/lib/ironclad

    printf '%s\n' '#!/bin/bash -e' "$(declare -f create_loop_devices)" create_loop_devices \
        'mount -o loop,nobarrier,noinit_itable /data.img /var/lib/ironclad' 'rm -rf /var/lib/ironclad/lost+found' |
        install /dev/stdin /usr/local/bin/mount-data
    printf '%s\n' '[Unit]' DefaultDependencies=no Before=sysinit.target '[Service]' Type=oneshot RemainAfterExit=yes \
        ExecStart=/usr/local/bin/mount-data '[Install]' WantedBy=sysinit.target >/etc/systemd/system/data-disk.service
    systemctl enable --quiet --now data-disk
}

# use_test_internet ADDRESS NAME...: standard input is the CA's TLS certificate.
use_test_internet() {
    cat >/pebble.crt
    install -D -m 644 /pebble.crt /etc/ssl/certs/ca-certificates.crt
    echo "$*" >>/etc/hosts
    mkdir -p /etc/ironclad
    printf '%s\n' '[node-agent.registries]' "'docker.io'.mirrors = ['http://10.83.0.254:5000']" '[ingress.acme]' \
        'email = "me@example.com"' 'directory = "https://10.83.0.254:14000/dir"' 'ca_file = "/pebble.crt"' >/etc/ironclad/ironclad.toml
}

# start_internet NAME...: the CA issues certificates for the names.
start_internet() {
    run start_registry
    start_pebble $SITE "$@"
    start_s3
    mkdir "$SCRATCH"/{sites,visits}
    touch "$SCRATCH"/{messages,heartbeats}
}

# start_cluster LAYOUT_FLAG BACKUP_INTERVAL_S NAME...
start_cluster() {
    local host flags=(--api-vip "$API_VIP" --load-balancer-pools "$SITE/32")
    start_internet "${@:3}"

    for host in n1 n2 n3; do
        hosts+=("$host")
        on $host add_data_disk
        on $host use_test_internet $SITE "${@:3}" <"$SCRATCH/pebble.crt"
        run on $host /release/ironclad install ${1:+"$1"} "${flags[@]}"
        read -ra flags <<<"$(on n1 ironclad token create --control-plane | sed -n 's/.*join //p')"
    done
    on n1 ironclad kubeconfig | sed "s|server: .*|server: https://$API_VIP:6443|" >"$KUBECONFIG"
    use_bucket "$2"
}

# use_bucket BACKUP_INTERVAL_S
use_bucket() {
    kubectl -n kube-system create secret generic ironclad-backup --from-literal access_key_id=drill-id --from-literal secret_access_key=drill-secret
    run on n1 ironclad config set --new-recovery-key backup.s3.url=s3://bucket/lab backup.s3.endpoint=http://$OUTSIDE:9000 \
        backup.secret_name=ironclad-backup backup.interval_s="$1"
}

start_notifications() {
    "$(dirname "$0")/monitored/outside.py" "$SCRATCH" $SITE &
    eventually fetch $OUTSIDE:8080
    on n1 ironclad notify set --heartbeat http://$OUTSIDE:8080/ping http://$OUTSIDE:8080/hook
    check_webhook
    truncate --size 0 "$SCRATCH/messages"
}

check_webhook() {
    on n1 ironclad notify test
    prints '"reason": "Test"' tail -n 1 "$SCRATCH/messages"
}

# print_messages [FIRST_NUMBER]
print_messages() { tail -n "+${1:-1}" "$SCRATCH/messages" | jq -r '"--- \(.time | todate) from \(.sender)\n\(.text)"'; }

# deploy_site NAME DEPLOYMENT_FIELDS POD_FIELDS: runs the app in the namespace NAME, as NAME.example.
deploy_site() {
    kubectl apply --server-side --validate=false -n "$1" -f - >/dev/null <<YAML
---
{apiVersion: v1, kind: Namespace, metadata: {name: $1}}
---
{apiVersion: v1, kind: Secret, metadata: {name: credentials}, stringData: {SECRET_KEY: key, PGUSER: shop, PGPASSWORD: secret, PGDATABASE: postgres}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8000}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, spec: {rules: [{host: $1.example,
  http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: 'app:1', command: [app],
    envFrom: [{secretRef: {name: credentials}}], ports: [{containerPort: 8000}], resources: {limits: {memory: 128Mi}},
    readinessProbe: {httpGet: {path: /healthz, port: 8000}, periodSeconds: 5, timeoutSeconds: 5}, ${CONTAINER_FIELDS:-}}], $3}}, $2}}
YAML
}

# Prints the pod field that puts the replicas of a site on different hosts.
spread_over_hosts() {
    echo 'topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,
      nodeTaintsPolicy: Honor, matchLabelKeys: [pod-template-hash], labelSelector: {matchLabels: {app: web}}}]'
}

wait_for_rollout() { eventually kubectl rollout status -n "$1" deployment/web --timeout 60s; }
site_works() { prints '^3$' grep -c ' ok$' < <(tail -n 3 "$SCRATCH/visits/$1"); }

# start_visitor NAME [SCHEME]
start_visitor() {
    echo "${2:-http}://$1.example/" >"$SCRATCH/sites/$1"
    eventually site_works "$1"
}
