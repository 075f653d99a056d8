#!/bin/bash
# Usage: IRONCLAD_ARM64_BINARY=FILE arm64.sh ROOT FLAVOR
#
# Boots the files of the arm64 node image in QEMU, on the kernel with this flavor, and runs a whole cluster there. The
# binary must be optimized, because an emulated CPU is about twenty times slower.
source "$(dirname "$0")/steps.sh"
WAIT_SECONDS=600
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Runs in the VM.
check_cluster() {
    export PATH=/usr/sbin:/usr/bin POLL_SECONDS=2 FETCH_SECONDS=30
    mount -t proc proc /proc
    mount -t sysfs sys /sys
    mount -t cgroup2 cgroup /sys/fs/cgroup
    mount -t devtmpfs dev /dev
    ln -s /proc/self/fd /dev/fd
    mkdir /dev/pts /dev/shm
    mount -t devpts pts /dev/pts
    mount --make-rshared /
    busybox hostname vm
    echo 127.0.0.1 localhost >/etc/hosts
    touch /etc/resolv.conf
    depmod

    ip link set lo up
    ip link add uplink up type dummy
    ip address add 192.0.2.2/24 dev uplink
    ip route add default via 192.0.2.1
    echo "$(uname -mr) with pages of $(grep -m1 KernelPageSize /proc/self/smaps)"

    run ironclad up --detach
    create_pod web '' 'resources: {limits: {memory: 64Mi}}'
    expose web 30001
    run wait_until_ready pod/web
    eventually prints 'pod: web' fetch 192.0.2.2:30001
    eventually prints 'pod: web' ironclad exec web -- /demo fetch web.default.svc.cluster.local

    ironclad apply -f - <<<'{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
      spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}'
    eventually prints 'pod: web' fetch --insecure https://192.0.2.2
    run eventually ironclad status
    run check_no_problem_is_open
}

kernel=$(echo "$1"/boot/vmlinuz-*-"$2")
modules=usr/lib/modules/${kernel##*/vmlinuz-}
mkdir "$work/root"
tar -C "$1" -c --exclude ./boot --exclude ./usr/lib/modules --exclude './usr/lib/linux-image-*' . \
    "$modules"/{modules.{builtin,builtin.modinfo,order},kernel/{arch,crypto,lib,net,fs/overlayfs,drivers/net/{dummy.ko.xz,veth.ko.xz,vxlan}}} |
    tar -C "$work/root" -x
install "$IRONCLAD_ARM64_BINARY" "$work/root/usr/bin/ironclad"
script_for check_cluster >"$work/root/check.sh"

# Containers cannot pivot_root from an initramfs itself, but they can from a bind mount of it.
install /dev/stdin "$work/root/init" <<'END'
#!/usr/bin/busybox sh
busybox mkdir /new && busybox mount --bind / /new && cd /new && busybox mount --move . /
busybox chroot . sh -c 'bash /check.sh && echo PASSED || tail -n 40 /var/lib/ironclad/ironclad.log'
busybox poweroff -f
END
(cd "$work/root" && find . | cpio --quiet -o -H newc >../initrd)

timeout 1800 qemu-system-aarch64 -machine virt -accel tcg,thread=multi -cpu cortex-a76 -smp 2 -m 4096 -nodefaults \
    -display none -no-reboot -serial stdio -nic none -kernel "$kernel" -initrd "$work/initrd" \
    -append 'console=ttyAMA0 quiet panic=-1' </dev/null | tee "$work/console"
grep -q ^PASSED "$work/console"
