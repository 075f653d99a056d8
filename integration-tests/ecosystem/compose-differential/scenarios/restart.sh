# How often a container runs.
# Attributes: restart
project <<'YAML'
x-exits: &exits
  <<: *box
  # It exits with $1 when the scenario says so, and at once in later runs.
  entrypoint: [sh, -c, 'record $$0; httpd -p 8080; until wget -q -O - http://gate:8080/open; do sleep 1; done; exit $$1']
services:
  gate: *box
  seed: {<<: *box, command: record seed}
  default: {<<: *exits, command: default 1}
  never: {<<: *exits, command: never 1, restart: "no", expose: [8080]}
  always: {<<: *exits, command: always 0, restart: always}
  unless-stopped: {<<: *exits, command: unless-stopped 0, restart: unless-stopped}
  success: {<<: *exits, command: success 0, restart: on-failure}
  failure: {<<: *exits, command: failure 1, restart: on-failure}
  limited: {<<: *exits, command: limited 1, restart: "on-failure:1"}
  server: {<<: *exits, command: server 1, expose: [8080]}
YAML
up
inside gate 'touch /www/open'

# These are also the clock: after their fourth runs, the others would have run again too.
for service in always unless-stopped failure; do
  SETTLE_SECONDS=100 settles "runs.$service" 4 grep -cx --max-count 4 $service "$EVENTS"
done
for service in seed default never success limited; do
  observe "runs.$service" count $service
done
observe server-without-policy-reruns succeeds test "$(count server)" -gt 1

up seed
settles runs.seed-after-second-up 2 count seed
