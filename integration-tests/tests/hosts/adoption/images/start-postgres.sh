# shellcheck shell=sh
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --encoding UTF8 --pwfile /tmp/password --no-sync
    echo 'host all all all scram-sha-256' >"$PGDATA/pg_hba.conf"
fi
exec postgres -h '*' -k /tmp -c jit=off
