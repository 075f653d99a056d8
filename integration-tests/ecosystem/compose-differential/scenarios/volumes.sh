# What a new volume contains, and which data survives each command.
# Attributes: volumes
publish database \
  'RUN mkdir -p /named/sub /nocopy /anonymous /image /parent/data && cd /named && echo seed >seed && ln -s seed link &&
    cp seed /nocopy && cp seed /image && chown -R app:staff /named /anonymous /image /parent && chmod 750 . && chmod 640 seed' \
  'VOLUME /image /parent/data' 'USER app'

project <<'YAML'
services:
  db:
    <<: *box
    image: localhost:5000/database
    environment: [VERSION]
    volumes:
      - named:/named
      - parent:/parent
      - empty:/not/in/image
      - /anonymous
      - {type: volume, source: nocopy, target: /nocopy, volume: {nocopy: true}}
  reader: {<<: *box, depends_on: [db], volumes: ["named:/named:ro"]}
volumes: {named: {}, parent: {}, empty: {}, nocopy: {}}
YAML

observe_data() {
  observe_inside db "$1." <<'PROBES'
version         echo $VERSION
named           ls /named
anonymous       ls /anonymous
image-volume    ls /image
below-named     ls /parent/data
container-file  ls /tmp
PROBES
}

export VERSION=1
up
observe_inside db new. <<'PROBES'
content       cat /named/seed /image/seed; readlink /named/link; ls -A /named
owners        stat -c '%n %u:%g %a' /named /named/seed /named/sub /anonymous /image /parent /parent/data
not-in-image  stat -c '%u:%g %a' /not/in/image; ls -A /not/in/image
nocopy        ls -A /nocopy
PROBES

inside db 'rm /named/seed; for dir in /named /anonymous /image /parent/data /tmp; do touch $dir/written; done'
observe_inside reader <<'PROBES'
shared     stat -c %u:%g /named/written
read-only  touch /named/other
PROBES

compose restart db
observe_data restart

VERSION=2
up
observe_data update

compose down
up db
observe_data down

compose down -v
up db
observe_data down-v
