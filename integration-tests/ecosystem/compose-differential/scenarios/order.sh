# The order of starting and stopping. The delays would reverse it if an engine did not wait.
# Attributes: depends_on healthcheck
publish checked 'HEALTHCHECK --interval=1s --retries=60 CMD pidof httpd'
project <<'YAML'
x-graceful: &graceful {<<: *box, stop_grace_period: 10s}
services:
  db: {<<: *graceful, image: "localhost:5000/checked", command: sh -c 'sleep 4; exec serve', environment: {NAME: db}}
  migrate:
    <<: *box
    command: sh -c 'sleep 1; record start-migrate; exit ${MIGRATION_STATUS:-0}'
    depends_on: {db: {condition: service_healthy}}
  api:
    <<: *graceful
    command: sh -c 'record start-api-process; sleep 3; exec serve'
    environment: {NAME: api, STOP_SECONDS: 1}
    healthcheck: {test: [CMD, pidof, httpd], interval: 1s, retries: 60}
    depends_on: {db: {condition: service_started}, migrate: {condition: service_completed_successfully}}
  web: {<<: *graceful, environment: {NAME: web, STOP_SECONDS: 2}, depends_on: {api: {condition: service_healthy}}}
YAML
up
settles start 'db migrate api-process api web' events start

: >"$EVENTS"
up
observe second-up cat "$EVENTS"

compose stop
observe stop events stop

: >"$EVENTS"
up
settles start-again 'db migrate api-process api web' events start
compose down
observe down events stop

: >"$EVENTS"
MIGRATION_STATUS=1 observe failed-migration.up succeeds up
observe failed-migration.started events start
