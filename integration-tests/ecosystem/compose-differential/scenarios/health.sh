# What a failing health check prevents, and what it does not.
publish unhealthy 'HEALTHCHECK --interval=1s --retries=2 CMD false'
project <<'YAML'
services:
  disabled: {<<: *box, image: "localhost:5000/unhealthy", healthcheck: {disable: true}}
  silent: {<<: *box, expose: [9999]}
  flaky:
    <<: *box
    restart: always
    environment: {NAME: flaky}
    healthcheck: {test: "[ ! -e /tmp/ill ] || ! record check-failed", interval: 1s, retries: 1}
  ill: {<<: *box, image: "localhost:5000/unhealthy"}
  dependent: {<<: *box, environment: {NAME: dependent}, depends_on: {ill: {condition: service_healthy}}}
YAML
up --wait disabled silent flaky
observe unused-port.reachable succeeds inside disabled 'timeout 5 wget -O - http://silent:8080/cgi-bin/peer'

inside flaky 'touch /tmp/ill'
settles unhealthy.checks 4 grep -c --max-count 4 check-failed "$EVENTS"
observe unhealthy.reachable succeeds inside disabled 'timeout 5 wget -O - http://flaky:8080/cgi-bin/peer'
observe unhealthy.runs count start-flaky

observe unhealthy-dependency.up exit_code up dependent
observe unhealthy-dependency.runs count start-dependent
