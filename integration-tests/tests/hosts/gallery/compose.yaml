services:
  web:
    build: .
    environment: {PGHOST: db, PGUSER: postgres, KEY: "${RELEASE}"}
    extra_hosts: ["release-${RELEASE}.example:192.0.2.${RELEASE}"]
    volumes: [uploads:/uploads]
    depends_on: [db]
  db:
    image: ecosystem/postgresql:1
    environment: {PGDATA: /data/pg}
    command:
      - -ec
      - |
        [ -e /data/pg ] || /postgresql/bin/initdb --username postgres --data-checksums --no-sync >/dev/null
        echo 'host all all all trust' >/data/pg/pg_hba.conf
        /postgresql/bin/postgres -h '*' -k /tmp &
        trap 'kill -INT $$!; wait' TERM
        wait
    expose: ["5432"]
    volumes: [data:/data]
volumes:
  data:
  uploads:
