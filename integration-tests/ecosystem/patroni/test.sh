#!/usr/bin/env bash
# Patroni runs PostgreSQL with a replica, and fails over without losing a row.
source "$(dirname "$0")/../lib.sh"

postgresql=$(printf '%s\n' /usr/lib/postgresql/* | sort -V | tail -n 1)

# sql ADDRESS STATEMENT
sql() { PGCONNECT_TIMEOUT=5 "$postgresql/bin/psql" --no-psqlrc -qAt -h "$1" -U postgres -c "$2"; }
on_primary() { sql "$(field .spec.clusterIP service db)" "$1"; }
on_replica() { sql "$(field '.items[0].status.podIP' pods -l role=replica)" "$1"; }
primary() { field .metadata.annotations.leader endpoints db 2>/dev/null; }

# fail_over ROW: writes the ROWth row, and deletes the primary.
fail_over() {
  local old_primary
  step "write row $1 and fail over"
  eventually on_primary "create table if not exists t (n int primary key); insert into t values ($1) on conflict do nothing"
  eventually prints "$1" on_replica 'select count(*) from t'

  # The cordon keeps the pod from coming back before the replica has taken over.
  old_primary=$(primary)
  kubectl cordon -l kubernetes.io/os
  kubectl delete pod "$old_primary"
  eventually prints "!($old_primary|)" primary
  eventually prints "$1|f" on_primary 'select count(*), pg_is_in_recovery() from t'

  kubectl uncordon -l kubernetes.io/os
  eventually prints 1 on_primary "select count(*) from pg_stat_replication where state = 'streaming'"
}

add_shell
add_binaries /usr/bin/python3
add_directories "$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" "$postgresql" \
  /usr/share/{postgresql,zoneinfo} "$CACHE_DIR/ironclad-patroni"
ln -s "$CACHE_DIR/ironclad-patroni" "$ROOTFS/patroni"
ln -s "$postgresql" "$ROOTFS/postgresql"
load_image patroni python3

kubectl apply -f patroni.yaml
rolled_out statefulset/db
fail_over 1

restart_control_plane
fail_over 2
