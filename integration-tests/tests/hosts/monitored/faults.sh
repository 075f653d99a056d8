# The faults of problems.sh. They and their patterns were written without knowledge of the rules that find problems: do
# not adjust a pattern to a message unless that names the cause in other words.
#
# A fault NAME has the functions break_NAME and perhaps prepare_NAME and repair_NAME. The default repair undoes the last
# rollout. $site is the namespace of the fault's own site.
# shellcheck shell=bash disable=SC2034,SC2154

# What a message must say to name the cause. HOST stands for $victim.
declare -A CAUSES=(
    [buggy_release]='PAGE_SIZE|changed Deployment.*env|ZeroDivision'
    [missing_variable]='SECRET_KEY|Secret .?credentials'
    [image_typo]='app:l.*(not exist|not found|cannot be pulled)|(no|not find|not have|cannot pull).*app:l'
    [memory_leak]='OOM|memory'
    [deadlock]='time[ds]? ?out|not (respond|answer)|no (response|answer)|\bhang'
    [redirect_loop]='redirect'
    [moved_path]='404'
    [loopback_listener]='127\.0\.0\.1|localhost|loopback'
    [wrong_target_port]='8080|targetPort'
    [deleted_service]='Service.*(not exist|not found|deleted)|deleted Service'
    [scaled_to_zero]='scaled|(0|zero|no) replicas|spec\.replicas'
    [default_deny]='NetworkPolicy'
    [exhausted_quota]='quota'
    [read_only_root]='read-?only'
    [wrong_ingress_class]='class'
    [expired_certificate]='certificate.*expired|expired.*certificate'
    [partner_down]='10\.83\.0\.254|refuse|cannot (connect|reach)'
    [database_password]='password|authenticat|credentials|login'
    [database_schema]='relation|\btable|schema|migration'
    [database_connections]='too many (connections|clients)|connection limit'
    [database_config]='\bdb\b.*(crash|exit|configuration)'
    [bucket_down]='(s3:|bucket|:9000).*(connect|reach|refuse)|(connect|reach|refuse).*(s3:|bucket|:9000)'
    [bucket_key]='credential|access.?key|signature|denied|forbidden|403'
    [pod_network_blocked]='HOST.*(pod network|8472|VXLAN)|(pod network|8472|VXLAN).*HOST'
    [dns_blocked]='DNS|resolv'
    [daemon_stopped]='HOST.*(node.agent|stopped)|(node.agent|stopped).*HOST'
    [store_port_blocked]='HOST.*(store|2380|member)|(store|2380|member).*HOST'
    [sender_dies]='HOST.*(down|unreachable|not ready|not respond|stopped (report|respond)|heartbeat)'
    [quorum_lost]='(no|lost|without).{0,12}quorum|quorum.{0,8}lost'
    [disk_full]='HOST.*(disk|\bspace)|(disk|\bspace).*HOST'
)

# The faults of a wave happen together.
WAVES=(
    'bucket_down buggy_release missing_variable image_typo deadlock redirect_loop wrong_target_port scaled_to_zero
     expired_certificate partner_down database_password database_config'
    'bucket_key memory_leak moved_path loopback_listener deleted_service default_deny exhausted_quota read_only_root
     wrong_ingress_class database_schema database_connections'
)
HOST_FAULTS=(sender_dies pod_network_blocked quorum_lost dns_blocked disk_full daemon_stopped store_port_blocked)

in_site() { kubectl -n "$site" "$@"; }
set_variable() { in_site set env deployment/web "$@"; }
replace_pods() { in_site delete pods -l "app=$1" --wait=false; }
set_field() { in_site patch "$1" --type json --patch "[{op: add, path: $2, value: $3}]"; }
administer() { in_site exec db-0 -- psql --host /tmp --username postgres --command "$1"; }

# deploy_app [VARIABLES]: runs one replica, which a release replaces.
deploy_app() { CONTAINER_FIELDS="env: [${1:-}]" deploy_site "$site" 'strategy: {type: Recreate}' ''; }

# deploy_database VOLUME_SOURCE [POD_FIELDS]
deploy_database() {
    in_site create service clusterip db --tcp 5432
    in_site apply --validate=false -f - <<<"{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
      template: {metadata: {labels: {app: db}}, spec: {volumes: [{name: data, $1}], containers: [{name: db, image: 'app:1', command: [database],
        volumeMounts: [{name: data, mountPath: /data}], readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 5}}], ${2:-}}}}}"
    eventually in_site rollout status statefulset/db --timeout 60s
}

deploy_app_with_database() { deploy_app '{name: PGHOST, value: db}' && deploy_database 'emptyDir: {}'; }

# Creates the CA of the sites that bring their own certificate.
create_private_ca() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=private -addext keyUsage=keyCertSign \
        -keyout "$SCRATCH/private.key" -out "$SCRATCH/private.crt" 2>/dev/null
    cat "$SCRATCH/private.crt" >>"$SCRATCH/root.crt"
}

# install_certificate DAYS
install_certificate() {
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$site.example" \
        -addext "subjectAltName=DNS:$site.example" -keyout "$SCRATCH/$site.key" 2>/dev/null |
        openssl x509 -req -CA "$SCRATCH/private.crt" -CAkey "$SCRATCH/private.key" -copy_extensions copy -days "$1" -out "$SCRATCH/$site.crt" 2>/dev/null
    in_site create secret tls tls --cert "$SCRATCH/$site.crt" --key "$SCRATCH/$site.key" --dry-run=client -o yaml | in_site apply -f -
}

deploy_app_with_tls() {
    scheme=https
    deploy_app && install_certificate 90
    set_field ingress/web /spec/tls "[{hosts: [$site.example], secretName: tls}]"
}

# Releases

break_buggy_release() { set_variable PAGE_SIZE=0; }
break_image_typo() { in_site set image deployment/web web=app:l; }
break_memory_leak() { set_variable CACHE_MIB=30; }
break_moved_path() { set_variable BASE_PATH=/v2; }
break_loopback_listener() { set_variable BIND=127.0.0.1; }

prepare_redirect_loop() { deploy_app_with_tls; }
break_redirect_loop() { set_variable FORCE_SSL=1; }

prepare_read_only_root() { deploy_app '{name: SESSION_DIR, value: /tmp}'; }
break_read_only_root() { set_field deployment/web /spec/template/spec/containers/0/securityContext '{readOnlyRootFilesystem: true}'; }

break_deadlock() { in_site exec deployment/web -- touch /tmp/deadlock; }
repair_deadlock() { replace_pods web; }

# Configuration

break_missing_variable() { in_site patch secret/credentials --patch '{"data": {"SECRET_KEY": null}}' && replace_pods web; }
repair_missing_variable() { set_field secret/credentials /data/SECRET_KEY a2V5 && replace_pods web; }

break_wrong_target_port() { set_field service/web /spec/ports/0/targetPort 8080; }
repair_wrong_target_port() { set_field service/web /spec/ports/0/targetPort 8000; }

break_deleted_service() { in_site delete service/web; }
repair_deleted_service() { deploy_app; }

break_scaled_to_zero() { in_site scale deployment/web --replicas 0; }
repair_scaled_to_zero() { in_site scale deployment/web --replicas 1; }

break_exhausted_quota() { in_site create quota team --hard limits.memory=100Mi && replace_pods web; }
repair_exhausted_quota() { in_site delete quota/team && in_site rollout restart deployment/web; }

break_wrong_ingress_class() { set_field ingress/web /spec/ingressClassName alb; }
repair_wrong_ingress_class() { in_site delete ingress/web && deploy_app; }

prepare_expired_certificate() { deploy_app_with_tls; }
break_expired_certificate() { install_certificate 0; }
repair_expired_certificate() { install_certificate 90; }

prepare_default_deny() { deploy_app '{name: PGHOST, value: db.shop}'; }
repair_default_deny() { in_site delete networkpolicy/hardening; }
break_default_deny() {
    in_site apply -f - <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: hardening},
      spec: {podSelector: {}, policyTypes: [Egress]}}'
}

# Dependencies

start_partner() {
    mkdir "$SCRATCH/partner" && touch "$SCRATCH/partner/index.html"
    busybox httpd -f -p 8081 -h "$SCRATCH/partner" &
}

prepare_partner_down() { deploy_app "{name: API_URL, value: 'http://$OUTSIDE:8081/'}"; }
break_partner_down() { block partner input 'tcp dport 8081 reject with tcp reset'; }
repair_partner_down() { unblock partner; }

prepare_database_password() { deploy_app_with_database; }
break_database_password() { administer "alter user shop password 'rotated'"; }
repair_database_password() { administer "alter user shop password 'secret'"; }

prepare_database_schema() { deploy_app_with_database; }
break_database_schema() { administer 'alter table visits rename to page_views'; }
repair_database_schema() { administer 'alter table page_views rename to visits'; }

prepare_database_connections() { deploy_app_with_database; }
break_database_connections() { administer 'alter user shop connection limit 0'; }
repair_database_connections() { administer 'alter user shop connection limit -1'; }

prepare_database_config() { deploy_app_with_database; }
break_database_config() { in_site exec db-0 -- sh -c 'echo "shared_bufers = 1GB" >>/data/pg/postgresql.conf; kill -INT 1' || true; }
repair_database_config() { replace_pods db; }

# Backups

start_s3_with_another_key() {
    "$CACHE_DIR/ironclad-rclone/bin/rclone" serve s3 --config '' --addr "$OUTSIDE:9001" --auth-key new-id,new-secret "$SCRATCH/s3" 2>/dev/null &
}

break_bucket_down() { block bucket input 'tcp dport 9000 reject with tcp reset'; }
repair_bucket_down() { unblock bucket; }

# The provider revokes the key.
break_bucket_key() {
    break_bucket_down
    nft 'add chain inet bucket nat { type nat hook prerouting priority -100; }; add rule inet bucket nat tcp dport 9000 redirect to 9001'
}
repair_bucket_key() { unblock bucket; }

# Hosts

break_sender_dies() { victim=n$(tail -n 1 "$SCRATCH/heartbeats" | cut -d. -f4) && power_off "$victim"; }
repair_sender_dies() { power_on "$victim"; }

break_pod_network_blocked() {
    victim=n3
    on $victim block admin prerouting 'iifname eth0 udp dport 8472 drop'
    on $victim block admin prerouting 'iifname eth0 ip daddr 10.244.0.0/16 drop'
}
repair_pod_network_blocked() { on "$victim" unblock admin; }

break_quorum_lost() { ip link set n1 down && ip link set n2 down; }
repair_quorum_lost() { ip link set n1 up && ip link set n2 up; }

break_dns_blocked() { victim=n2 && on $victim block admin prerouting 'meta l4proto { tcp, udp } th dport 53 drop'; }
repair_dns_blocked() { on "$victim" unblock admin; }

break_disk_full() { victim=n1 && rejected 'No space' on $victim fallocate --length 40G /var/lib/ironclad/forgotten.dump; }
repair_disk_full() { on "$victim" rm /var/lib/ironclad/forgotten.dump; }

node_agent_unit() { if [ -n "$layout" ]; then echo ironclad; else echo ironclad-node-agent; fi; }
break_daemon_stopped() { victim=n3 && on $victim systemctl stop "$(node_agent_unit)"; }
repair_daemon_stopped() { on "$victim" systemctl start "$(node_agent_unit)"; }

break_store_port_blocked() {
    victim=n2
    on $victim block admin input 'iifname eth0 tcp dport 2380 drop'
    on $victim block admin output 'oifname eth0 tcp dport 2380 drop'
}
repair_store_port_blocked() { on "$victim" unblock admin; }
