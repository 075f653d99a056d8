# Which containers an update replaces, and whether old and new ones overlap.
project <<'YAML'
x-graceful: &graceful {<<: *box, stop_grace_period: 15s}
services:
  worker: {<<: *graceful, environment: {NAME: worker-$VERSION, STOP_SECONDS: 3}}
  server: {<<: *graceful, environment: {NAME: server-$VERSION}, expose: [8080]}
  db: {<<: *graceful, environment: {NAME: db-$VERSION, STOP_SECONDS: 3}, expose: [8080], volumes: [data:/data]}
  steady: {<<: *graceful, environment: {NAME: steady}, depends_on: [orphan]}
  orphan: {<<: *graceful, environment: {NAME: orphan}}
volumes: {data: {}}
YAML
export VERSION=1
up
settles started 5 count 'start-.*'

: >"$EVENTS"
up
observe unchanged cat "$EVENTS"

VERSION=2
up
settles replaced 6 count '.*-[12]'
observe worker-overlaps grep worker "$EVENTS"
observe server-overlaps grep server "$EVENTS"
observe stateful-overlaps grep db "$EVENTS"
observe untouched count '.*-steady'

: >"$EVENTS"
up --force-recreate --no-deps steady
settles force-recreate 'stop-steady start-steady' cat "$EVENTS"

sed -i /orphan/d compose.yaml
up
observe orphan.kept count stop-orphan
up --remove-orphans
settles orphan.removed 1 count stop-orphan
