# The operations of system.sh. Each runs in the background without `set -e`, and again if it has failed. prepare_NAME runs
# once, before the fault. $operator is a control-plane host for commands that need one, and $target is another host.
# shellcheck shell=bash disable=SC2034,SC2154

COMMAND_SECONDS=900

# Runs the CLI outside the hosts, with only the kubeconfig.
remote() { timeout $COMMAND_SECONDS bash -c 'exec -a ironclad "$@"' - "$SCRATCH/binary" "$@"; }

operate() { at "$operator" timeout $COMMAND_SECONDS ironclad "$@"; }
database_node() { kubectl get pod -n shop db-0 -o 'jsonpath={.spec.nodeName}'; }
database_claim() { kubectl get pvc -n shop -o 'jsonpath={.items[0].metadata.name}'; }

# once STEP COMMAND...: runs a step of an operation, unless it has succeeded in an earlier attempt.
once() {
    [ ! -e "$SCRATCH/$1-in-$round" ] || return 0
    "${@:2}" && touch "$SCRATCH/$1-in-$round"
}

# The round has only its fault.
nothing() { true; }

deploy() {
    mkdir -p "$SCRATCH/shop"
    cat >"$SCRATCH/shop/compose.yaml" <<YAML
services:
  web:
    image: app:1
    command: [app]
    restart: always
    expose: [8000]
    environment: {RELEASE: '$round', SECRET_KEY: key, PGHOST: db, PGUSER: shop, PGPASSWORD: secret, PGDATABASE: postgres}
    depends_on: [db]
    deploy: {replicas: 3}
    x-ironclad: {host: shop.example}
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
    remote compose -f "$SCRATCH/shop/compose.yaml" up
}

roll_back() { remote compose -p shop rollback --yes; }
back_up() { operate backup create; }

# The restore gives up the commits since the start of this backup.
prepare_restore() {
    record recovery_point
    remote backup create -n shop >/dev/null
    restore_time=$(date --utc +%FT%TZ)
}
restore() { remote backup restore -n shop --at "$restore_time" --replace; }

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
