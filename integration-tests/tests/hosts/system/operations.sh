# The operations of system.sh. Each runs in the background without `set -e`, and again if it has failed. prepare_NAME runs
# once, before the fault. $operator is a control-plane host for commands that need one, and $target is another host.
# shellcheck shell=bash disable=SC2034,SC2154

COMMAND_SECONDS=900

# Runs the CLI outside the hosts, with only the kubeconfig.
remote() { timeout $COMMAND_SECONDS bash -c 'exec -a ironclad "$@"' - "$SCRATCH/binary" "$@"; }

operate() { at "$operator" timeout $COMMAND_SECONDS ironclad "$@"; }
database_node() { kubectl get pod -n shop db-0 -o 'jsonpath={.spec.nodeName}'; }
database_claim() { kubectl get pvc -n shop -o 'jsonpath={.items[0].metadata.name}'; }

# query NAMESPACE SQL
query() { kubectl exec -n "$1" db-0 -- psql --host /tmp --username postgres --no-align --tuples-only --command "$2"; }

# once STEP COMMAND...: runs a step of an operation, unless it has succeeded in an earlier attempt.
once() {
    [ ! -e "$SCRATCH/$1-in-$round" ] || return 0
    "${@:2}" && touch "$SCRATCH/$1-in-$round"
}

# The round has only its fault.
nothing() { true; }

# $web_command and $schema change the release.
write_project() {
    mkdir -p "$SCRATCH/shop"
    cat >"$SCRATCH/shop/compose.yaml" <<YAML
x-ironclad: {on_failure: rollback}
services:
  web:
    image: app:1
    command: [${web_command:-app}]
    restart: always
    expose: [8000]
    environment: {RELEASE: '$round', SECRET_KEY: key, PGHOST: db, PGUSER: shop, PGPASSWORD: secret, PGDATABASE: postgres}
    depends_on: {db: {condition: service_started}, migrate: {condition: service_completed_successfully}}
    deploy: {replicas: 3}
    x-ironclad: {host: shop.example}
  migrate:
    image: app:1
    command: [sh, -c, 'echo ${schema:-first}']
  db:
    image: app:1
    command: [database]
    restart: always
    stop_signal: SIGINT
    expose: [5432]
    environment: {FSYNC: '$fsync'}
    volumes: [data:/data]
volumes:
  data:
YAML
}

# Prints the number and the phase of each release, oldest first.
releases() {
    kubectl get composereleases -n shop --no-headers -o custom-columns=:metadata.name,:status.phase | sed s/^shop-// | sort -n
}
newest_release() { releases | awk 'END { print $1 }'; }
newest_phase() { releases | awk 'END { print $2 }'; }
has_release_after() { [ "$(newest_release)" -gt "$1" ]; }

# release_ends_as PHASE
release_ends_as() {
    WAIT_SECONDS=$COMMAND_SECONDS POLL_SECONDS=2 eventually prints 'Succeeded|Rejected|RolledBack|Failed' newest_phase || return
    prints "$1" newest_phase
}

runs_this_round() { prints "^RELEASE=$round\$" kubectl exec -n shop deployment/web -- env; }

deploy() { write_project && remote compose -f "$SCRATCH/shop/compose.yaml" up; }

# The client is killed as soon as its release exists, and the cluster must finish it.
deploy_without_client() {
    local previous client
    previous=$(newest_release) || return
    write_project
    (exec -a ironclad "$SCRATCH/binary" compose -f "$SCRATCH/shop/compose.yaml" up) &
    client=$!

    eventually has_release_after "$previous" || true
    kill -KILL $client || true
    release_ends_as Succeeded && runs_this_round
}

# A release that crashes must be undone without a failed visit. The next one closes its Problem.
undo_crash() { web_command=/bin/false fails deploy && release_ends_as RolledBack; }
deploy_crash() { once undone undo_crash && deploy; }

roll_back() { remote compose -p shop rollback --yes; }

# The rollback gives up the commits since the snapshot that the migration causes.
prepare_roll_back_with_data() {
    good_release=$(newest_release)
    record recovery_point
    schema=$round deploy >/dev/null
}
roll_back_with_data() { remote compose -p shop rollback "$good_release" --with-data --yes; }

back_up() { operate backup create; }

# The restore gives up the commits since the start of this backup.
prepare_restore() {
    record recovery_point
    remote backup create -n shop >/dev/null
    restore_time=$(date --utc +%FT%TZ)
}
restore() { remote backup restore -n shop --at "$restore_time" --replace; }

prepare_copy() { remote backup create -n shop >/dev/null; }
copy() {
    once copied remote backup restore -n shop --to staging --start db || return
    once read eventually prints '^t$' query staging 'select count(*) > 0 from visits' || return
    kubectl delete namespace staging --ignore-not-found --timeout ${COMMAND_SECONDS}s
}

# No commit may be lost, because the volume waits in the trash.
prepare_undelete() {
    record deleted
    kubectl delete namespace shop --timeout ${COMMAND_SECONDS}s >/dev/null
}
undelete() { remote undelete namespace shop --yes; }

# Each round reuses the name. has_converged checks that no token of an earlier one works again.
grant_access() {
    remote access grant ci --role deployer -n shop >"$SCRATCH/ci.kubeconfig" || return
    kubectl --kubeconfig "$SCRATCH/ci.kubeconfig" get pods -n shop || return
    kubectl --kubeconfig "$SCRATCH/ci.kubeconfig" config view --raw -o 'jsonpath={.users[0].user.token}' >"$SCRATCH/revoked/$round"
}
revoke_access() {
    once granted grant_access || return
    # An earlier attempt may have lost only the response.
    remote access revoke ci || omits '^ci ' remote access list
}

prepare_move() {
    claim=$(database_claim)
    [ "$target" != "$database" ] || target=$operator
    record database "$target"
}
move() { remote volume move -n shop "$claim" --to "$target"; }

rotate_encryption_key() { operate secrets-encrypt rotate; }
rotate_certificates() { at "$target" timeout $COMMAND_SECONDS ironclad certificate rotate; }

rotate_ca() {
    once switched operate certificate rotate-ca || return
    export_credentials "$operator" || return
    operate certificate rotate-ca --finish
}

# The app's pods do not use their tokens.
rotate_service_account_key() {
    once switched operate certificate rotate-service-account-key || return
    operate certificate rotate-service-account-key --finish --force
}

change_setting() { remote config set backup.keep=$((round + 20)); }

# Packages this build as the next $version.
publish_release() {
    rm -rf "${SCRATCH:?}"/releases/*
    version=9.0.${round:-0}
    create_release "$version" tarball <"$SCRATCH/binary"
}

prepare_upgrade() { publish_release; }
upgrade() {
    # An earlier attempt may still be running, or may have failed.
    operate cluster upgrade || operate cluster upgrade --abort || return
    operate cluster upgrade "$RELEASES/$version"
}

# The host's disk is lost. The database has no replica, so its host is spared.
prepare_replace_host() {
    if [ "$target" = "$database" ]; then
        target=$(printf '%s\n' "${ALL_HOSTS[@]}" | grep -vx -e "$database" -e "$operator" | tail -n 1)
    fi
    record destroyed "$target"
    cut_power "$target"
    boot_new_disk "$target"
}
replace_host() {
    once removed operate node delete "$target" --skip-drain --force || return
    join_host "$target"
}
