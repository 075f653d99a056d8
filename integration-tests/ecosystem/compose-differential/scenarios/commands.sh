# The commands other than `up` and `down`. images.sh has `pull` and `build`.
project <<'YAML'
services:
  db: {<<: *box, environment: {NAME: db}}
  app:
    <<: *box
    command: sh -c 'echo line-one; echo line-two; exec serve'
    environment: {NAME: app, COLOR: red}
    restart: always
    stop_grace_period: 10s
    ports: [8020:8080]
    volumes: [data:/data]
    depends_on: [db]
volumes: {data: {}}
YAML

# matches REGEX COMMAND...: prints the distinct matches in a command's output.
matches() { "${@:2}" | grep -Eow "$1" | sort -u; }

observe run.before-up compose run --rm -T --no-deps app sh -c 'echo $COLOR | tee /data/from-run'
observe run.no-deps count start-db
observe run.exit-code exit_code compose run --rm -T app sh -c 'record one-off; exit 7'
settles run.dependencies db events start

up
observe run.flags compose run --rm -T -e COLOR=blue -u app -w /www --entrypoint sh app -c 'echo $COLOR; id -u; pwd'
observe run.stdin compose run --rm -T app cat - /data/from-run <<<input
observe run.network succeeds compose run --rm -T app timeout 5 wget -O - http://db:8080/cgi-bin/peer
observe run.runs count one-off

observe exec.flags compose exec -T -e COLOR=blue -u app -w /www app sh -c 'echo $COLOR; id; pwd'
observe exec.stdin compose exec -T app cat <<<input
observe exec.stderr inside app 'echo out; echo error >&2'
observe exec.exit-code exit_code inside app 'exit 7'
observe exec.unknown-service exit_code inside unknown true

mkdir -p tree/sub
echo content >tree/sub/file
chmod 751 tree/sub/file
observe cp.file succeeds compose cp tree/sub/file app:/data/renamed
observe cp.folder succeeds compose cp tree app:/data
observe cp.contents succeeds compose cp tree/. app:/data
observe cp.inside inside app 'find /data -type f | sort | xargs stat -c "%n %u %a"'
observe cp.folder-back succeeds compose cp app:/data/tree copy
observe cp.file-back succeeds compose cp app:/data/from-run .
observe cp.outside cat copy/sub/file from-run

observe ls matches commands compose ls
observe ps matches 'app|db' compose ps
observe logs matches 'line-\w+' compose logs
observe logs.tail matches 'line-\w+' compose logs --tail 1 app

: >"$EVENTS"
compose stop app
observe stop cat "$EVENTS"
observe stop.exec succeeds inside app true
observe stop.logs matches 'line-\w+' compose logs app

compose start app
settles start 'stop-app start-app' cat "$EVENTS"

: >"$EVENTS"
sed -i s/red/green/ compose.yaml
compose restart app
settles restart 'stop-app start-app' cat "$EVENTS"
observe restart.ignores-edits inside app 'echo $COLOR'

up --dry-run || true
observe dry-run inside app 'echo $COLOR'

compose down
observe ls.after-down succeeds matches commands compose ls
