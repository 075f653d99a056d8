#!/bin/bash
# Usage: vm.sh ROOT
#
# Installs the Debian package into the directory ROOT, and boots that in QEMU as a worker. The control plane runs
# outside, because an emulated CPU is about twenty times slower. IRONCLAD_PACKAGE names a package to test
# instead of building one.
source "$(dirname "$0")/steps.sh"
root=$1
work=$(mktemp -d)
WAIT_SECONDS=600 POLL_SECONDS=2 FETCH_SECONDS=60

install_package() {
    [ -n "${IRONCLAD_PACKAGE:-}" ] ||
        "$(dirname "$0")/../../../deploy/release.sh" --unsigned --quick --binary "$(command -v ironclad)" --output "$work/dist"
    dpkg --root "$root" --log /dev/null --install "${IRONCLAD_PACKAGE:-$(echo "$work"/dist/*/ironclad_*.deb)}"
    rm -rf "$work/dist"
}

# Gives the VM an address, and a shell for `on_vm` that only the test's network namespace can reach.
prepare_root() {
    echo vm >"$root/etc/hostname"
    printf '%s\n' '[Match]' Type=ether Kind='!*' '[Network]' Address=10.83.0.1/24 Gateway=10.83.0.254 \
        >"$root/etc/systemd/network/uplink.network"
    printf '%s\n' '[Socket]' ListenStream=2323 Accept=yes '[Install]' WantedBy=sockets.target \
        >"$root/etc/systemd/system/shell.socket"
    printf '%s\n' '[Service]' ExecStart=-/bin/bash StandardInput=socket >"$root/etc/systemd/system/shell@.service"
    systemctl --quiet --root "$root" enable systemd-networkd shell.socket

    # Pods mount this directory.
    install -D "$(command -v busybox)" "$root/shared/busybox"
    chmod 1777 "$root/shared"
}

boot() {
    mke2fs -q -t ext4 -d "$root" "$work/disk" 8G
    rm -r "${root:?}"/{usr,opt}
    ip tuntap add vm mode tap
    ip link set vm master switch up

    local machine=(-machine q35) console=ttyS0
    [ "$(uname -m)" != aarch64 ] || machine=(-machine virt) console=ttyAMA0
    setpriv --pdeathsig KILL "qemu-system-$(uname -m)" "${machine[@]}" -accel tcg,thread=multi -cpu max -smp 2 -m 1536 \
        -nodefaults -display none -serial "file:$work/console" -nic tap,ifname=vm,script=no,model=virtio-net-pci \
        -drive "file=$work/disk,if=virtio,format=raw,cache=unsafe" -kernel "$root"/boot/vmlinuz-* \
        -initrd "$root"/boot/initrd.img-* -append "root=/dev/vda rw console=$console transparent_hugepage=never" &
    qemu=$!
    eventually on_vm test -e /sys/fs/cgroup/cgroup.controllers
}

# on_vm COMMAND...: runs a command or function in the VM.
on_vm() {
    local output
    output=$(busybox nc -w 5 10.83.0.1 2323 <<<"($(script_for "$@")) </dev/null; echo \"status \$?\"; exit") || return
    echo -n "${output%status *}"
    [ "${output##*status }" = 0 ]
}

# api PATH [CURL_OPTION...]
api() {
    fetch --cacert "$work/pki/ca.crt" --cert "$work/pki/admin.crt" --key "$work/pki/admin.key" "https://127.0.0.1:6443$1" "${@:2}"
}

# configure DRIVER: pods may use about 450 MiB, and are evicted when they use more than 250 MiB.
configure() {
    mkdir -p /etc/ironclad
    printf '%s\n' '[node-agent]' "cgroup_driver = '$1'" "system_reserved.memory = '1Gi'" \
        "eviction_hard.'memory.available' = '200Mi'" 'eviction_pressure_transition_period_s = 1' >/etc/ironclad/ironclad.toml
}

# create_pod_with_shared_dir NAME POD_FIELDS CONTAINER_FIELDS
create_pod_with_shared_dir() {
    create_pod "$1" "volumes: [{name: v, hostPath: {path: /shared}}], $2" "volumeMounts: [{name: v, mountPath: /shared}], $3"
}

container_id() {
    field "pod/$1" '.status.containerStatuses[0].containerID' | sed 's|.*/||'
}

# has_limits CGROUP CPU_QUOTA MEMORY_MIB: checks the cgroup of a container, and that of its pod.
has_limits() {
    local cgroup
    for cgroup in "/sys/fs/cgroup/$1" "/sys/fs/cgroup/${1%/*}"; do
        prints "^$2 100000 $(($3 << 20))$" xargs < <(cat "$cgroup"/{cpu,memory}.max) || return
    done
}

check_limits() {
    create_pod limited '' 'resources: {limits: {cpu: 500m, memory: 64Mi}}, env: [{name: DRAIN_SECONDS, value: "0"}]'
    wait_until_ready pod/limited

    local uid id cgroup
    uid=$(field pod/limited .metadata.uid)
    id=$(container_id limited)
    case $1 in
    systemd) cgroup=kubepods.slice/kubepods-pod${uid//-/_}.slice/cri-containerd-$id.scope ;;
    cgroupfs) cgroup=kubepods/pod$uid/$id ;;
    esac
    on_vm has_limits "$cgroup" 50000 64

    local resources='{"cpu": "250m", "memory": "96Mi"}'
    api /api/v1/namespaces/default/pods/limited/resize --output /dev/null --request PATCH \
        --header 'Content-Type: application/strategic-merge-patch+json' \
        --data "{\"spec\": {\"containers\": [{\"name\": \"c\", \"resources\": {\"requests\": $resources, \"limits\": $resources}}]}}"
    eventually on_vm has_limits "$cgroup" 25000 96

    # systemd reverts the settings of its cgroups that it has not made itself.
    on_vm systemctl daemon-reload
    on_vm has_limits "$cgroup" 25000 96
    on_vm prints '^0$' cat "/sys/fs/cgroup/${cgroup%%/*}/memory.swap.max"

    run check_metrics
    ironclad delete pod/limited
    eventually on_vm test ! -e "/sys/fs/cgroup/${cgroup%/*}"
}

check_metrics() {
    eventually prints '"memory": ?"[1-9]' api /apis/metrics.k8s.io/v1beta1/namespaces/default/pods/limited
    eventually prints '"cpu": ?"[1-9]' api /apis/metrics.k8s.io/v1beta1/nodes/vm
    eventually prints '^container_cpu_cfs_periods_total.*pod="limited"' api /api/v1/nodes/vm/proxy/metrics/cadvisor
}

check_oom_kill() {
    create_pod greedy 'restartPolicy: Never' 'command: [/demo, cat, /dev/zero], resources: {limits: {memory: 32Mi}}'
    eventually prints Failed field pod/greedy .status.phase
    prints OOMKilled field pod/greedy '.status.containerStatuses[0].state'
    ironclad delete pod/greedy
}

check_eviction() {
    local hold_memory='/shared/busybox dd if=/dev/zero bs=300M count=1 | /shared/busybox sleep 3600'
    create_pod_with_shared_dir hog '' "command: [/shared/busybox, sh, -c, '$hold_memory']"
    eventually prints 'low on resource: memory' field pod/hog .status.message
    ironclad delete pod/hog
    eventually prints '^$' field node/vm .spec.taints
}

# check_node DRIVER
check_node() {
    run check_limits "$1"
    run check_oom_kill
    run check_eviction
}

# `web` takes five seconds to exit after SIGTERM. `batch` exits at once, and successfully.
start_applications() {
    create_pod_with_shared_dir web '' 'resources: {requests: {memory: 64Mi}},
        lifecycle: {preStop: {exec: {command: [/demo, write, /shared/stopped, by the hook]}}}'
    create_pod batch 'restartPolicy: OnFailure' 'resources: {requests: {memory: 64Mi}}, env: [{name: DRAIN_SECONDS, value: "0"}]'
    expose web 30001
    wait_until_ready pod/batch
    eventually prints 'pod: web' fetch 10.83.0.1:30001
}

# Under the default settings, pods terminate gracefully, and those that always restart come back.
check_reboot() {
    local boot_id
    boot_id=$(field node/vm .status.nodeInfo.bootID)
    on_vm systemd-run --quiet --on-active=1 systemctl reboot
    eventually omits "$boot_id" field node/vm .status.nodeInfo.bootID

    eventually prints 1 field pod/web '.status.containerStatuses[0].restartCount'
    eventually prints 'pod: web' fetch 10.83.0.1:30001
    on_vm prints 'by the hook' cat /shared/stopped
    eventually prints '^bye$' ironclad logs web --previous
    prints Terminated field pod/batch .status.reason
    ironclad delete pod/batch
    eventually prints 'pod: web' ironclad exec web -- /demo fetch web.default.svc.cluster.local
}

# Running pods keep their shims.
upgrade_containerd() {
    on_vm sh -c 'ln -s /opt/containerd2/usr/bin/* /usr/local/bin/ && systemctl restart ironclad-containerd'
    eventually prints '^containerd://2' field node/vm .status.nodeInfo.containerRuntimeVersion
    prints 1 field pod/web '.status.containerStatuses[0].restartCount'
}

# Clones a volume that is being written, which pauses its pod, and grows its mounted ext4.
check_volumes() {
    local name source='' volume='volumes: [{name: v, hostPath: {path: /shared}}, {name: d, persistentVolumeClaim: {claimName: NAME}}]'
    local mounts='volumeMounts: [{name: v, mountPath: /shared}, {name: d, mountPath: /data}], securityContext: {runAsUser: 0}'
    # shellcheck disable=SC2016 # The inner shell expands it.
    local script='cd /data; [ -e one ] && exec sleep 9999; while :; do n=$((n + 1)); echo $n >>one; echo $n >>two; usleep 20000; done'

    for name in source clone; do
        ironclad apply -f - <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $name},
          spec: {storageClassName: local-limited, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}, $source}}"
        create_pod $name "terminationGracePeriodSeconds: 0, ${volume/NAME/$name}" "$mounts, command: [/shared/busybox, sh, -c, '$script']"
        eventually ironclad exec $name -- /shared/busybox grep -qx 20 /data/two
        source='dataSource: {kind: PersistentVolumeClaim, name: source}'
    done

    last() { ironclad exec "$1" -- /shared/busybox tail -n 1 "/data/$2"; }
    prints '^[01]$' echo $(($(last clone one) - $(last clone two)))
    (($(last source two) > $(last clone two)))

    api /api/v1/namespaces/default/persistentvolumeclaims/source --output /dev/null --request PATCH \
        --header 'Content-Type: application/merge-patch+json' --data '{"spec": {"resources": {"requests": {"storage": "256Mi"}}}}'
    eventually prints ' 2[0-9][0-9] .*/data$' ironclad exec source -- /shared/busybox df -m /data
    prints '^0$' field pod/source '.status.containerStatuses[0].restartCount'
    ironclad delete {pod,pvc}/{source,clone}
}

check_power_off() {
    on_vm systemd-run --quiet --on-active=1 systemctl poweroff
    eventually fails kill -0 "$qemu"
    prints '"exitCode":0' field pod/web '.status.containerStatuses[0].state'
    prints False field pod/web '.status.conditions[?(@.type=="Ready")].status'
}

clean_up() {
    if [ $? != 0 ]; then
        ironclad why || true
        on_vm print_journal || tail -n 50 "$work/console" || true
    fi
    [ -z "${qemu:-}" ] || kill "$qemu" 2>/dev/null || true
    rm -f "$work"/{disk,console}
    ironclad down --purge --force --data-dir "$work"
    rm -rf "$work"
}

trap clean_up EXIT
ironclad up --detach --no-node --node-name control --advertise-address 10.83.0.254 --data-dir "$work"
export KUBECONFIG=$work/admin.kubeconfig
read -ra join_flags <<<"$(ironclad token create --data-dir "$work" | sed -n 's/.*join //p')"

run install_package
run prepare_root
run boot
run on_vm configure cgroupfs
run on_vm ironclad install "${join_flags[@]}"
run start_applications
run check_node cgroupfs

# The default driver waits for the reboot, because pods are running.
run on_vm configure auto
run on_vm ironclad install
prints cgroupfs api /api/v1/nodes/vm/proxy/configz
run check_reboot
run check_node systemd
run check_volumes

run upgrade_containerd
run check_node systemd
run check_no_problem_is_open
run check_power_off
