# Redeploys a built service beside a volume of 40 MB. The log has the time of each step, which is not compared.
project <<'YAML'
services:
  db: {<<: *box, restart: always, volumes: [data:/data]}
  web: {build: {context: ., network: none}, restart: always, stop_grace_period: 1s, volumes: [data:/data], depends_on: [db]}
volumes: {data: {}}
YAML
printf '%s\n' 'FROM 127.0.0.1:5000/box' 'COPY app /app' >Dockerfile
mkdir app
head -c 473000 /dev/urandom >app/bundle

# deploy VERSION LABEL IRONCLAD_FLAG...
deploy() {
  local flags=() TIMEFORMAT="time of $2: %1R s"
  [ "$ENGINE" = docker ] || flags=("${@:3}")
  echo "$1" >app/version
  time compose up -d --build "${flags[@]}"
}

deploy 1 'the first up' --monitor 0s
inside db 'head -c 40000000 /dev/urandom >/data/file'
deploy 2 'a change with the first snapshot' --monitor 0s
deploy 2 'an unchanged up'
deploy 3 'a change' --monitor 0s --no-snapshot
deploy 4 'a change with a snapshot' --monitor 0s
deploy 5 'a change with the defaults'
observe version inside web 'cat /app/version'
