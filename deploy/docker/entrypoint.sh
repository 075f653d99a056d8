#!/bin/sh
# Entry point of the node image. Sets up cgroups and mounts as an init system would, and runs Ironclad.
#
#   [up] [FLAG...]                     Start a cluster
#   join [--control-plane] [FLAG...]   Join one. Without --server, use the command that `up` has written to /join.
#   COMMAND...                         Run anything else as it is
set -eu

fail() { echo "error: $*" >&2 && exit 1; }

# Replaces Docker's read-only mount with this container's own subtree.
mount_cgroup_v2() {
    umount -l /sys/fs/cgroup
    mount -t cgroup2 cgroup /sys/fs/cgroup
    mkdir -p /sys/fs/cgroup/system
    controllers=$(sed 's/[^ ][^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers)

    # A cgroup can delegate controllers only while it has no processes, and `docker exec` may add one at any time.
    for _ in $(seq 100); do
        while read -r pid; do
            echo "$pid" 2>/dev/null >/sys/fs/cgroup/system/cgroup.procs || true # it may have exited
        done </sys/fs/cgroup/cgroup.procs
        echo "$controllers" 2>/dev/null >/sys/fs/cgroup/cgroup.subtree_control && return
    done
    fail "cannot enable the cgroup controllers $controllers. Rootless Docker is not supported."
}

mount_cgroup_v1() {
    umount -l /sys/fs/cgroup
    mount -t tmpfs cgroup /sys/fs/cgroup
    cut -d: -f2 /proc/self/cgroup | grep . | while read -r controllers; do
        dir=/sys/fs/cgroup/${controllers#name=}
        mkdir "$dir"
        mount -t cgroup -o "$controllers" cgroup "$dir"
        for name in $(echo "$controllers" | tr , ' '); do
            [ -e "/sys/fs/cgroup/${name#name=}" ] || ln -s "$dir" "/sys/fs/cgroup/$name"
        done
    done
}

# write_join_command ROLE OPTION...: writes the command once the cluster can issue tokens. It does not expire, because
# `docker compose` may add a node at any later time.
write_join_command() {
    file=/join/$1
    shift
    [ ! -e "$file" ] || return 0
    until (umask 077 && ironclad token create --ttl 0 "$@" >"$file.new" 2>/dev/null); do sleep 0.5; done
    mv "$file.new" "$file"
}

case ${1-} in
    up | join) ;;
    '' | -*) set -- up "$@" ;;
    *) exec "$@" ;;
esac

# Enter a cgroup namespace that is rooted at this container, whatever Docker's settings are.
if [ -z "${HAS_CGROUP_NAMESPACE-}" ]; then
    unshare --cgroup --net --mount ip link set lo up 2>/dev/null ||
        fail "this container may not run pods. Pass these flags to 'docker run':
  --cap-add SYS_ADMIN --cap-add NET_ADMIN --cap-add SYS_PTRACE --security-opt seccomp=unconfined --security-opt apparmor=unconfined"
    HAS_CGROUP_NAMESPACE=1 exec unshare --cgroup "$0" "$@"
fi
unset HAS_CGROUP_NAMESPACE

if [ -e /sys/fs/cgroup/cgroup.controllers ]; then mount_cgroup_v2; else mount_cgroup_v1; fi
mount --make-rshared /
mount -o remount,rw,bind /proc/sys
mount -t tmpfs -o mode=755 run /run

command=$1
shift

if [ -d /join ]; then
    case "$command $* " in
        up*)
            # A new cluster does not accept the tokens of an earlier one.
            [ -e /var/lib/ironclad/pki/ca.crt ] || rm -f /join/node /join/control-plane
            (write_join_command node && write_join_command control-plane --control-plane) &
            ;;
        *" --server"[\ =]*) ;;
        *)
            role=node
            for flag; do
                shift
                if [ "$flag" = --control-plane ]; then role=control-plane; else set -- "$@" "$flag"; fi
            done
            [ -e /join/$role ] || echo "Waiting for the first node to write /join/$role."
            until [ -e /join/$role ]; do sleep 0.5; done
            # shellcheck disable=SC2046 # the flags that follow `ironclad join`
            set -- $(cut -d' ' -f3- /join/$role) "$@"
            ;;
    esac
fi

exec ironclad "$command" "$@"
