# Helpers for scenarios that are tables of service attributes. Their keys are the paths that `up` reports:
# services.SERVICE.ATTRIBUTE.
# shellcheck shell=bash

services=()
declare -A attributes_of=() values=() probes=()

# service NAME: starts a service with the base image. The attributes that follow belong to it.
service() {
  services+=("$1")
  attributes_of[$1]=
}

# attribute NAME YAML [PROBE]: the probe is a script that shows the effect in the container. An attribute without one
# has no effect there, and must only be accepted.
attribute() {
  local service=${services[-1]}
  attributes_of[$service]+=" $1"
  values[$service.$1]=$2
  probes[$service.$1]=${3:-echo accepted}
}

# Prints the services, without the attributes that `up` has rejected.
print_services() {
  local service name
  echo services:
  for service in "${services[@]}"; do
    printf '  %s:\n    <<: *box\n' "$service"
    for name in ${attributes_of[$service]}; do
      [ -z "${values[$service.$name]}" ] || echo "    $name: ${values[$service.$name]}"
    done
  done
}

# drop_rejected_attributes LOG: fails if there is none.
drop_rejected_attributes() {
  local path status=1
  for path in "${!values[@]}"; do
    if [ -n "${values[$path]}" ] && grep -q "error: services.$path\b" "$1"; then
      values[$path]=
      probes[$path]='echo rejected'
      status=0
    fi
  done
  return $status
}

# observe_attributes [TOP_LEVEL_YAML]: starts all services, and runs the probes.
observe_attributes() {
  local service name
  until { print_services && echo "${1:-}"; } | project && up &>up.log; do
    cat up.log
    drop_rejected_attributes up.log
  done
  cat up.log

  for service in "${services[@]}"; do
    for name in ${attributes_of[$service]}; do
      echo "$name ${probes[$service.$name]}"
    done | observe_inside "$service" "services.$service."
  done
}

# must_be_reported NAME YAML [TOP_LEVEL_YAML]: for an attribute whose effect Docker cannot show on a test host.
# Docker only validates the file. The observations always differ, so `up` has to name the attribute.
must_be_reported() {
  printf '%s\n' "services: {app: {<<: *box, $1: $2}}" "${3:-}" | project

  if [ "$ENGINE" = docker ]; then
    compose config --quiet
    observe "services.app.$1" echo supported
  else
    up --dry-run || true
    observe "services.app.$1" echo must be reported
  fi
}
