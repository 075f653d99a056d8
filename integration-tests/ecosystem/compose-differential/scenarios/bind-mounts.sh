# Bind mounts, as the containers see them. bind-mounts-upload.sh runs this too.
mkdir -p data/sub site ../absolute
head --bytes 3M /dev/zero >data/large
echo original | tee data/state data/sub/file data/.hidden site/page app.conf ../absolute/file
ln -s state data/link
install /dev/stdin site/script <<<$'#!/bin/sh\necho executed'
chown -R 1000:50 data/sub
chmod 750 data/sub

project <<YAML
services:
  app:
    <<: *box
    environment: [VERSION]
    volumes: [./data:/data, ./missing:/missing, "./app.conf:/etc/app.conf:ro", "$(realpath ../absolute):/absolute"]
  other: {<<: *box, user: app, volumes: [./data/sub:/sub, "./site:/site:ro"]}
YAML
export VERSION=1
up

observe_inside app <<'PROBES'
files     ls -A /data; wc -c </data/large; readlink /data/link
owners    stat -c '%u:%g %a' /data /data/state /data/sub /data/sub/file
missing   stat -c '%F %u:%g %a' /missing
file      cat /etc/app.conf; echo changed >/etc/app.conf
absolute  cat /absolute/file
write     echo app | tee /data/state /data/sub/new /missing/new
PROBES
observe_inside other <<'PROBES'
same-tree      cat /sub/new
write-as-user  touch /sub/mine && stat -c %u:%g /sub/mine
executable     /site/script
read-only      awk '$2 == "/site" {print substr($4, 1, 2)}' /proc/mounts
PROBES

echo edited | tee app.conf site/page data/added
VERSION=2
up
observe_inside app update. <<'PROBES'
edited   cat /etc/app.conf
added    cat /data/added
written  cat /data/state /data/sub/new /missing/new
PROBES
observe update.unchanged-service inside other 'cat /site/page'

compose down -v
observe down-v.folder cat data/sub/file app.conf ../absolute/file
up app
observe down-v.written inside app 'cat /data/state /data/sub/new /missing/new'

# Only the real folder is shared with the host.
if [ ${#IRONCLAD_UP_FLAGS[@]} = 0 ]; then
  observe host.written cat data/state missing/new
  observe host.owners stat -c '%u:%g %a' . data data/sub/mine

  echo live | tee data/live app.conf
  observe host.live-edit inside app 'cat /data/live /etc/app.conf'
fi
