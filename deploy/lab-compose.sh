#!/bin/sh
# Usage: deploy/lab-compose.sh up IRONCLAD [NODE...] | down
#
# Runs a cluster whose nodes are Docker containers: all six in deploy/docker/compose.yaml, or those
# named. See docs/lab.md.
set -eu
usage="usage: deploy/lab-compose.sh up IRONCLAD [NODE...] | down"
here=$(dirname "$(readlink -f "$0")")
export COMPOSE_PROJECT_NAME=ironclad-lab COMPOSE_PROFILES=ha
# Let Docker choose the published ports, because another cluster may run on this host.
export API_PORT="${API_PORT:-0}" HTTP_PORT="${HTTP_PORT:-0}" HTTPS_PORT="${HTTPS_PORT:-0}"

compose() {
    if docker compose version >/dev/null 2>&1; then
        (cd "$here/docker" && docker compose "$@")
    else
        (cd "$here/docker" && docker-compose "$@")
    fi
}

up() {
    files=$(mktemp -d)
    trap 'rm -rf "$files"' EXIT
    install -D --strip "${1:?$usage}" "$files/bin/ironclad"
    "$here/docker/image.sh" "$(dpkg --print-architecture)" dev "$files" | docker load --quiet

    shift
    compose up -d "$@"
    wanted=$(compose ps -q | wc -l)
    echo "waiting for $wanted nodes …"
    tries=0
    until [ "$(docker exec control1 ironclad get nodes 2>/dev/null | grep -cw Ready)" = "$wanted" ]; do
        tries=$((tries + 1))
        if [ "$tries" -gt 240 ]; then
            echo "nodes are not ready after two minutes. Check 'docker logs control1'." >&2
            exit 1
        fi
        sleep 0.5
    done
    docker exec control1 ironclad get nodes
    cat <<END

Open a shell on a node (see docs/lab.md):
  docker exec -it control1 bash
Remove the lab: just lab-compose down
END
}

down() {
    compose down --volumes --timeout 5
    docker image rm ironclad-node:dev >/dev/null
}

case ${1-} in
up | down) "$@" ;;
*) echo "$usage" >&2 && exit 2 ;;
esac
