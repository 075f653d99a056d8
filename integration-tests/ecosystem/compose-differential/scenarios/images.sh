# Which image runs, and what it says about its process.
# Attributes: build image pull_policy

release() {
  publish always "ENV VERSION=$1"
  publish missing:1 "ENV VERSION=$1" 'USER app' 'WORKDIR /www'
  build_image only-local:1 "ENV VERSION=$1"
  echo "$1" >source/version
}

observe_versions() {
  local service
  for service in always missing local built; do
    observe "$1.$service" inside $service 'echo ${VERSION:-$(cat /version)}'
  done
}

mkdir source
printf '%s\n' 'FROM localhost:5000/box AS wanted' 'ARG COLOR' 'ENV COLOR=$COLOR' 'COPY version /' \
  'FROM wanted' 'ENV COLOR=wrong' >source/Custom
project <<'YAML'
services:
  always: {<<: *box, image: "localhost:5000/always", pull_policy: always}
  missing: {<<: *box, image: "localhost:5000/missing:1"}
  local: {<<: *box, image: "${LOCAL_IMAGE:-only-local:1}"}
  built:
    build: {context: source, dockerfile: Custom, target: wanted, args: {COLOR: blue}}
    stop_grace_period: 1s
YAML

release 1
up
observe_versions first
observe build-arguments inside built 'echo $COLOR'
observe_inside missing image. <<'PROBES'
user          id; echo $HOME
working-dir   pwd
capabilities  grep CapBnd /proc/1/status
seccomp       grep Seccomp: /proc/1/status
low-port      httpd -p 80 && echo bound
PROBES

release 2
up
observe_versions moved

compose pull missing
compose build
observe pulled.before-up inside missing 'echo $VERSION'
up --no-build
observe_versions pulled

release 3
up --build built
up --pull always missing
observe_versions flags

# The tag of `always` has moved, but one missing image stops the whole update.
LOCAL_IMAGE=localhost:5000/absent observe absent.up succeeds up
observe_versions absent
