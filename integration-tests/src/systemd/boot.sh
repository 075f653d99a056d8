#!/usr/bin/env bash
# Usage: boot.sh ROOT CGROUP...
#
# Boots systemd from the directory ROOT. Runs as PID 1 of new PID, mount, UTS and IPC namespaces.
# Each CGROUP is an empty cgroup, which becomes the root of its hierarchy inside.
set -euo pipefail

if [ -z "${HAS_CGROUP_NAMESPACE:-}" ]; then
  for cgroup in "${@:2}"; do echo 0 >"$cgroup/cgroup.procs"; done
  HAS_CGROUP_NAMESPACE=1 exec unshare --cgroup bash "$0" "$1"
fi

mount --bind "$1" "$1"
cd "$1"
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 run run

# Mount the same cgroup hierarchies as the host.
[ -e /sys/fs/cgroup/cgroup.controllers ] || mount -t tmpfs -o mode=755 cgroup sys/fs/cgroup
findmnt --raw --noheadings --submounts --output FSTYPE,FS-OPTIONS,TARGET /sys/fs/cgroup |
  while read -r type options target; do
    [ "$type" != tmpfs ] || continue
    mkdir -p ".$target"
    mount -t "$type" -o "$options" cgroup ".$target"
  done
# systemd would add empty directories for the other controllers, which containerd takes for mounted ones.
[ -e /sys/fs/cgroup/cgroup.controllers ] || mount -o remount,bind,ro sys/fs/cgroup

# Provide no disks and no terminals of the host.
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev/
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx

# systemd and these units would change settings of the kernel, which the host shares.
for setting in proc/sys/fs/{file-max,nr_open}; do mount --bind -o ro "$setting" "$setting"; done
mkdir -p run/systemd/system
for unit in systemd-{sysctl,binfmt,modules-load,pstore}.service proc-sys-fs-binfmt_misc.automount; do
  ln -s /dev/null "run/systemd/system/$unit"
done

pivot_root . mnt
cd /
hash -r
umount --lazy /mnt

# systemd leaves this to the container manager.
mount --make-rshared /
exec env -i container=ironclad-test /lib/systemd/systemd
