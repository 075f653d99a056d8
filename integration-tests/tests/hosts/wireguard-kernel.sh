#!/bin/bash
# Usage: wireguard-kernel.sh KERNEL_DIR IRONCLAD
#
# Connects the kernel's WireGuard in QEMU to a cluster outside. An emulated CPU is about twenty times slower, so the VM
# runs only the proxy, in IPVS mode, and a network namespace as its pod. This script plays its node agent.
source "$(dirname "$0")/steps.sh"
kernel=$1 binary=$2
work=$(mktemp -d)
WAIT_SECONDS=300 POLL_SECONDS=1 FETCH_SECONDS=10
export KUBECONFIG=$work/n1/admin.kubeconfig KUBECACHEDIR=$work/cache

ironclad() { "$binary" "$@"; }

# add_program PATH NAME: copies a program and its libraries into the VM.
add_program() {
    strip -o "$work/initramfs/sbin/$2" "$1"
    # Only the loader's cache leads to a library outside the default directories.
    ldd "$1" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory "$work/initramfs" /etc/ld.so.cache
}

boot() {
    mkdir -p "$work"/initramfs/{bin,sbin,dev,proc,sys,run,pki,var/lib}
    cp "$(command -v busybox)" "$work/initramfs/bin/"
    ln -s /bin/busybox "$work/initramfs/sbin/modprobe"
    add_program "$binary" ironclad-proxy
    add_program "$(command -v ip)" ip
    cp "$work"/n1/pki/{ca.crt,proxy.crt,proxy.key} "$work/initramfs/pki/"

    (cd "$kernel" && cp -r --parents --target-directory "$work/initramfs" lib/modules/*/modules.* \
        lib/modules/*/kernel/{arch/x86/crypto,crypto,lib,net/{core,ipv4,ipv6,netfilter},drivers/virtio} \
        lib/modules/*/kernel/drivers/net/{dummy.ko,net_failover.ko,veth.ko,virtio_net.ko,wireguard})
    busybox depmod -b "$work/initramfs" "$(ls "$kernel/lib/modules")"

    # The shell on port 2323 is for `on_vm`. Only the test's network namespace can reach it.
    cat >"$work/initramfs/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
modprobe -a virtio_pci virtio_net
ip link set lo up; ip link set eth0 up; ip address add 10.83.0.1/24 dev eth0; ip route add default via 10.83.0.254
/sbin/ironclad-proxy --set server=https://10.83.0.254:6443 --set tls.ca=/pki/ca.crt --set tls.cert=/pki/proxy.crt \
    --set tls.key=/pki/proxy.key --set node_name=vm --set node_ip=10.83.0.1 --set mode=ipvs --set network_policies=false \
    --set pod_cidr=10.244.0.0/16,fd00:244::/56 --set service_cidr=10.96.0.0/16,fd00:96::/112 \
    --set pod_encryption=wireguard --set wireguard_dir=/var/lib/ironclad/wireguard &
nc -ll -p 2323 -e /bin/sh
INIT
    chmod +x "$work/initramfs/init"
    (cd "$work/initramfs" && find . | cpio --quiet -o -H newc >../initrd)

    ip tuntap add vm mode tap
    ip link set vm master switch up
    setpriv --pdeathsig KILL qemu-system-x86_64 -accel tcg -cpu max -m 1536 -nodefaults -display none -no-reboot \
        -serial "file:$work/console" -nic tap,ifname=vm,script=no,model=virtio-net-pci -kernel "$kernel"/boot/vmlinuz-* \
        -initrd "$work/initrd" -append 'console=ttyS0 quiet panic=-1' &
    eventually on_vm true
}

# on_vm SCRIPT
on_vm() {
    local output
    output=$(busybox nc -w 5 10.83.0.1 2323 <<<"(set -e; $1) </dev/null 2>&1; echo \"status \$?\"; exit") || return
    echo -n "${output%status *}"
    [ "${output##*status }" = 0 ]
}

# Copies the proxy's report to its Node, and prints it.
publish() {
    local state
    state=$(on_vm 'cat /var/lib/ironclad/wireguard/report.json' | sed 's/^{"state":\(.*\),"userspaceInterface":null.*/\1/') &&
        kubectl annotate node vm --overwrite "ironclad.io/wireguard=$state" >/dev/null && echo "$state"
}

start_pods() {
    create_pod web 'nodeName: n1' 'env: [{name: DRAIN_SECONDS, value: "0"}]'
    expose web 30001
    wait_until_ready pod/web

    on_vm 'unshare -n sleep 9999 >/dev/null 2>&1 &
        echo $! >/run/pod; while [ /proc/$!/ns/net -ef /proc/1/ns/net ]; do sleep 1; done
        /sbin/ip link add veth0 up type veth peer name eth0 netns $!
        /sbin/ip address add 10.244.9.1/32 dev veth0; /sbin/ip route add 10.244.9.2 dev veth0
        nsenter -n -t $! sh -ec "ip link set eth0 up; ip address add 10.244.9.2/24 dev eth0; ip route add default via 10.244.9.1"'
}

from_pod() { on_vm "nsenter -n -t \$(cat /run/pod) $1"; }

check_traffic() {
    local ipv4 ipv6
    read -r ipv4 ipv6 <<<"$(field pod/web '.status.podIPs[*].ip')"
    eventually from_pod "ping -c 1 -W 2 -s 4000 $ipv4"
    eventually on_vm "ping -c 1 -W 2 -s 4000 $ipv6"
    eventually prints 'pod: web' from_pod "timeout 10 wget -qO - http://$(field service/web .spec.clusterIP)/"

    # IPVS routes this connection to the other node's own address, with the pod's as its source.
    eventually from_pod 'timeout 10 nc 10.96.0.1 443 -e true'
    prints 'src=10.244.9.2 dst=10.83.0.254 ' conntrack --dump --proto tcp --dport 6443
}

has_rotated() {
    local state
    state=$(publish) && [[ $state != *"$1"* && $state != *nextKey* ]]
}

rotate_keys() {
    local key
    key=$(publish | sed 's/.*"key":"\([^"]*\)".*/\1/')
    kubectl annotate node vm ironclad.io/rotate-wireguard-key=1
    eventually has_rotated "$key"

    key=$(field node/n1 .metadata.annotations | sed 's/.*"key\\":\\"\([^\\]*\).*/\1/; s/+/./g')
    kubectl annotate node n1 ironclad.io/rotate-wireguard-key=1
    eventually omits "$key|nextKey" field node/n1 .metadata.annotations
}

check_capture() {
    kill $capture
    wait $capture
    prints '^[1-9][0-9]' wc -l < <(tcpdump -nr "$work/capture" udp port 51871)
    fails grep -m 5 . < <(tcpdump -nr "$work/capture" net 10.244.0.0/16 or net fd00:244::/56)
}

clean_up() {
    [ $? = 0 ] || tail -n 20 "$work/console" "$work/n1/ironclad.log" || true
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null || true
    ironclad down --purge --force --data-dir "$work/n1"
    rm -rf "$work"
}

trap clean_up EXIT
ironclad up --detach --data-dir "$work/n1" --node-name n1 --node-ip 10.83.0.254 --set cluster.pod_encryption=wireguard \
    --pod-cidr 10.244.0.0/16,fd00:244::/56 --service-cidr 10.96.0.0/16,fd00:96::/112 >/dev/null
kubectl create -f - <<<'{apiVersion: v1, kind: Node, metadata: {name: vm},
    spec: {podCIDR: 10.244.9.0/24, podCIDRs: [10.244.9.0/24, "fd00:244:0:9::/64"]},
    status: {addresses: [{type: InternalIP, address: 10.83.0.1}]}}'
tcpdump -i switch -Z root -U -s 128 -w "$work/capture" &
capture=$!

run boot
run eventually prints '"phase":"Enforced".*"relays":\["n1"\]}' publish
run start_pods
run check_traffic

run rotate_keys
run check_traffic
run on_vm 'ip link delete ironclad.wg'
run check_traffic
run check_capture

# The VM has no node agent.
kubectl delete node vm
run check_no_problem_is_open
