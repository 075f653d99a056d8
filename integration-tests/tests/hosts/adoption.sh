#!/bin/bash
# Starts the applications in adoption/ on Docker on the host n1: WordPress with MariaDB (blog), Miniflux with PostgreSQL
# (feeds), and Django with a worker (tasks). Ironclad adopts, updates and rolls back each, and restores them on n2.
# Each step adds an item through the application, and checks the list of all items.
source "$(dirname "$0")/storage.sh"

APPS=(blog feeds tasks)
declare -A PORTS=([blog]=8001 [feeds]=8002 [tasks]=8003)
REGISTRY=10.83.0.254:5000
PASSWORD=drill-password
MEDIA_DIR=/var/lib/wordpress/wp-content/media
FETCH_SECONDS=30

# Where the applications run now.
host=n1
engine=(docker-compose)

compose() { on $host env --chdir "/srv/$1" "${engine[@]}" "${@:2}" </dev/null; }
in_web() { compose "$1" exec -T web "${@:2}"; }
set_release() { on $host sed -i "s/^RELEASE=.*/RELEASE=$2/" "/srv/$1/.env"; }

# request APP PATH [CURL_FLAG...]
request() { fetch "http://10.83.0.${host#n}:${PORTS[$1]}$2" "${@:3}"; }

# An item is a post, and an upload in ./uploads.
add_to_blog() {
    in_web blog php -r "require 'wp-load.php';
        wp_insert_post(['post_title' => 'item-$1', 'post_status' => 'publish']);
        wp_upload_bits('item-$1.txt', null, 'item-$1 ');"
}

list_blog() {
    local item
    for item in $(request blog '/?rest_route=/wp/v2/posts&_fields=title' | grep -o 'item-\w*'); do
        request blog "/wp-content/uploads/$item.txt" || return
    done
}

# An item is a category.
add_to_feeds() { request feeds /v1/categories --user admin:$PASSWORD --data "{\"title\": \"item-$1\"}" >/dev/null; }
list_feeds() { request feeds /v1/categories --user admin:$PASSWORD; }

# An item is a task, for which the worker has written a file to ./reports.
add_to_tasks() { request tasks / --data "title=item-$1" >/dev/null; }
list_tasks() { request tasks /; }

items() { "list_$1" | { grep -o 'item-\w*' || true; } | sed s/item-// | sort | xargs; }

# check_items APP ITEM...
check_items() { eventually prints "^$(printf '%s\n' "${@:2}" | sort | xargs)$" items "$1"; }

media_checksum() { in_web blog sh -c "cat $MEDIA_DIR/$1 | cksum"; }
docker_volumes_checksum() { tar --sort name -cP /var/lib/docker/volumes/*/_data | cksum; }
docker_containers() { on n1 docker ps --quiet --filter "label=com.docker.compose.project=$1" | wc --lines; }

# configure_host REGISTRY
configure_host() {
    configure_s3
    printf '%s\n' '[node-agent.registries]' "'docker.io'.mirrors = ['http://$1']" >>/etc/ironclad/ironclad.toml

    mkdir -p /etc/docker
    echo "{\"registry-mirrors\": [\"http://$1\"], \"insecure-registries\": [\"$1\"]}" >/etc/docker/daemon.json
}

# All images share one layer with Debian's packages, less PostgreSQL's JIT compiler and MariaDB's repair tools.
publish_images() {
    local image
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $SCRATCH/registry}}, http: {addr: '$REGISTRY'}}" >"$SCRATCH/registry.yaml"
    docker-registry serve "$SCRATCH/registry.yaml" &>/dev/null &
    eventually fetch $REGISTRY/v2/

    tar -C "$CACHE_DIR/ironclad-compose-apps" --exclude={'libLLVM*','libz3*','llvmjit*','bin/aria_*','bin/myisam*'} -c . |
        on n1 docker import - packages
    for image in mariadb:1 postgres:1 {wordpress,miniflux}:{1,2} tasks:{1,2,3}; do
        on n1 docker build --quiet --target "${image%:*}" --build-arg "RELEASE=${image#*:}" --tag "$REGISTRY/library/$image" /srv/images
        on n1 docker push --quiet "$REGISTRY/library/$image"
    done
}

start_on_docker() {
    local app
    on n1 install -d -o 33 -g 33 /srv/blog/uploads /srv/tasks/reports
    for app in "${APPS[@]}"; do
        printf '%s\n' RELEASE=1 "PASSWORD=$PASSWORD" "PORT=${PORTS[$app]}" | on n1 tee "/srv/$app/.env" >/dev/null
        compose "$app" --progress quiet up -d --wait || { compose "$app" logs --tail 30 && return 1; }
    done

    eventually request blog /readme.html
    FETCH_SECONDS=120 prints Success request blog '/wp-admin/install.php?step=2' \
        --data "weblog_title=Blog&user_name=admin&admin_email=me@example.com&admin_password=$PASSWORD&admin_password2=$PASSWORD"
    in_web blog php -r 'require "wp-load.php"; update_option("uploads_use_yearmonth_folders", 0);'
    in_web blog sh -c "mkdir $MEDIA_DIR && head --bytes 1G /dev/urandom | split --bytes 1M -d -a 4 - $MEDIA_DIR/"

    for app in "${APPS[@]}"; do
        check_items "$app"
        "add_to_$app" docker
        check_items "$app" docker
    done
}

# The web server fails only after Docker's containers have stopped and the database has run on a copy.
fail_to_adopt() {
    local started_at=(on n1 docker inspect --format '{{.State.StartedAt}}' feeds-db-1) before
    before=$("${started_at[@]}")
    fails on n1 env --chdir /srv/feeds ironclad compose -f compose.yaml -f broken.yaml up --adopt

    [ "$("${started_at[@]}")" != "$before" ]
    eventually prints '^2$' docker_containers feeds
    check_items feeds docker
}

# The command dies once it has stopped Docker's containers. Its release cannot succeed, so they must run again.
kill_adoption() {
    # shellcheck disable=SC2016
    on n1 env --chdir /srv/feeds sh -c 'echo $$ >/tmp/adoption.pid; exec ironclad compose -f compose.yaml -f broken.yaml up --adopt' &
    until [ "$(docker_containers feeds)" = 0 ]; do kill -0 $!; done
    # shellcheck disable=SC2016
    on n1 sh -c 'kill -9 $(cat /tmp/adoption.pid)'
    wait $! || true

    eventually prints '^2$' docker_containers feeds
    check_items feeds docker
}

# adopt APP PATH: prints the longest time between two successful responses from a path that needs the database.
adopt() {
    local times=$SCRATCH/$1.times visitor
    while true; do
        if request "$@" --connect-timeout 0.5 &>/dev/null; then date +%s.%N; fi
        sleep 0.2
    done >"$times" &
    visitor=$!
    eventually test -s "$times"

    compose "$1" up --adopt
    prints '^0$' docker_containers "$1"
    touch "$SCRATCH/adopted"
    eventually test "$times" -nt "$SCRATCH/adopted"
    kill $visitor

    awk -v app="$1" 'NR > 1 && $1 - last > gap {gap = $1 - last} {last = $1}
        END {printf "# adopting %s caused %.1fs of downtime\n", app, gap}' "$times" | tee --append "$SCRATCH/downtimes"
}

# update_and_roll_back APP: a plain rollback keeps what the newer release has written.
update_and_roll_back() {
    set_release "$1" 2
    compose "$1" up
    prints '^2$' in_web "$1" printenv RELEASE
    check_items "$1" docker late
    "add_to_$1" updated

    compose "$1" rollback
    prints '^1$' in_web "$1" printenv RELEASE
    check_items "$1" docker late updated
    compose "$1" releases
}

undo_bad_migration() {
    set_release tasks 3
    compose tasks up
    check_items tasks
    add_to_tasks discarded
    check_items tasks discarded

    compose tasks rollback --with-data --yes
    prints '^1$' in_web tasks printenv RELEASE
    check_items tasks docker late updated
}

# Docker can still run each application with the data that it had when it was adopted.
return_to_docker() {
    local app
    for app in "${APPS[@]}"; do
        compose "$app" down --volumes
        on n1 docker-compose --progress quiet --project-directory "/srv/$app" start
        check_items "$app" docker late
    done
}

restore_on_n2() {
    host=n2
    hosts=(n2)
    on n2 /release/ironclad backup restore "$1" --take-over
    on n2 /release/ironclad install
    use_cluster n2
}

start_s3
for name in n1 n2; do
    prepare_host $name
    on $name configure_host $REGISTRY
done
hosts=(n1)

tar -C "$(dirname "$0")/adoption" --mode a+rX -c . | on n1 tar -C /srv --no-same-owner -x
tar -C "$CACHE_DIR/ironclad-compose/bin" -c docker-compose | on n1 tar -C /usr/local/bin -x
on n1 systemctl start docker
run publish_images
run start_on_docker
all_media=$(media_checksum '*')
kept_media=$(media_checksum '000?')

run on n1 /release/ironclad install
use_cluster n1
# A scheduled backup could come after the last one, once the applications are back with Docker.
run on n1 ironclad config set backup.interval_s=0
rejected --adopt on n1 env --chdir /srv/feeds ironclad compose up
run fail_to_adopt
run kill_adoption

# The copy of the failed attempt lacks this item.
for app in "${APPS[@]}"; do
    "add_to_$app" late
done

engine=(ironclad compose)
run adopt blog '/?rest_route=/wp/v2/posts'
run adopt feeds /healthcheck
run adopt tasks /
docker_volumes=$(on n1 docker_volumes_checksum)
for app in "${APPS[@]}"; do
    check_items "$app" docker late
done

# Each snapshot and backup would need another GiB of the test host's disk.
prints "^$all_media$" media_checksum '*'
in_web blog sh -c "cd $MEDIA_DIR && rm \$(ls | grep -v ^000)"

for app in "${APPS[@]}"; do
    run update_and_roll_back "$app"
done
run undo_bad_migration
prints "^$docker_volumes$" on n1 docker_volumes_checksum

run on n1 ironclad backup create
backup=$(on n2 /release/ironclad backup list | grep -o 's3://.*tar.gz' | tail -n 1)
on n1 sh -c 'tar -c srv/*/compose.yaml srv/*/.env' >"$SCRATCH/projects.tar"
run return_to_docker
power_off n1

run restore_on_n2 "$backup"
for app in "${APPS[@]}"; do
    WAIT_SECONDS=600 check_items "$app" docker late updated
done
on n2 test -f /srv/blog/uploads/item-updated.txt -a -f /srv/blog/wp-config.php

echo "# the restored projects can be deployed again"
on n2 tar -x <"$SCRATCH/projects.tar"
for app in "${APPS[@]}"; do
    set_release "$app" 2
    run compose "$app" up
    check_items "$app" docker late updated
    "add_to_$app" restored
    check_items "$app" docker late updated restored
done
prints "^$kept_media$" media_checksum '*'

echo "# blog had 1 GiB in a volume. Its target is 15s."
cat "$SCRATCH/downtimes"
run on n2 check_no_problem_is_open
