# How a container is stopped.
# Attributes: pre_stop stop_grace_period stop_signal
project <<'YAML'
services:
  signal:
    <<: *box
    command: [sh, -c, "trap 'record signal-USR1; exit' USR1; trap 'record signal-TERM; exit' TERM; record start-signal; sleep 999 & wait"]
    stop_signal: SIGUSR1
    stop_grace_period: 10s
  hook: {<<: *box, environment: {NAME: hook}, pre_stop: [{command: record before-hook}], stop_grace_period: 10s}
  patient: {<<: *box, environment: {NAME: patient, STOP_SECONDS: 3}, stop_grace_period: 10s}
  killed: {<<: *box, environment: {NAME: killed, STOP_SECONDS: 8}}
YAML
up
settles started 4 count 'start-.*'

compose down
observe services.signal.stop_signal events signal
observe services.hook.pre_stop grep hook "$EVENTS"
observe services.patient.stop_grace_period count stop-patient
observe services.killed.stop_grace_period count stop-killed
