#!/bin/sh
# Entrypoint of a lab node. Sets up cgroups and mounts as an init system would, then execs ironclad. The role
# `first` creates the cluster; `control-plane` and `node` run the join commands that it writes to /join.
set -eu
role=$1
if [ $# -eq 1 ]; then
    # Enter a cgroup namespace rooted at this container, regardless of Docker's settings.
    exec unshare --cgroup "$0" "$role" inside
fi

cgroups() {
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        umount -l /sys/fs/cgroup
        mount -t cgroup2 cgroup /sys/fs/cgroup
        # A cgroup can delegate controllers only if it contains no processes.
        mkdir -p /sys/fs/cgroup/system
        for pid in $(cat /sys/fs/cgroup/cgroup.procs); do
            echo "$pid" >/sys/fs/cgroup/system/cgroup.procs || true # the process may have exited
        done
        return
    fi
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

# Writes the join command for a role once the cluster can issue tokens.
write_join_command() { # ROLE OPTION...
    role=$1
    shift
    until ironclad token create "$@" >"/join/$role.new" 2>/dev/null; do sleep 0.2; done
    mv "/join/$role.new" "/join/$role"
}

cgroups
mount --make-rshared /
mount -o remount,rw,bind /proc/sys
mount -t tmpfs run /run
if [ "$role" = first ]; then
    (write_join_command node && write_join_command control-plane --control-plane) &
    exec ironclad up
fi
until [ -e "/join/$role" ]; do sleep 0.2; done
# shellcheck disable=SC2046 # a command and its arguments
exec $(cat "/join/$role")
