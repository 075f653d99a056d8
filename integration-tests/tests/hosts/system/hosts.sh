# The hosts of system.sh. Each boots from a disk of its own, which can fill up and lose its page cache.
# shellcheck shell=bash disable=SC2034,SC2154

ALL_HOSTS=(n1 n2 n3 n4)
WORKER=n4
DISK_SIZE=20G

# The backing file outlasts the power cuts, so it needs no barriers. ext4 makes little durable that was not synced.
MOUNT_OPTIONS=loop,nobarrier,noinit_itable,commit=600,noauto_da_alloc

# at HOST COMMAND...: like `on`, but also follows the reboots that a background job's variables miss.
at() {
    [ -e "$SCRATCH/$1.pid" ] || { echo "$1 is off" && return 1; }
    local "$1_init=$(<"$SCRATCH/$1.pid")"
    on "$@"
}

# switch_port HOST
switch_port() { if [ "$1" = $WORKER ]; then echo nat4; else echo "$1"; fi; }

# root_directory HOST: prints the directory that the host boots from. Its disk is mounted over the pristine files.
root_directory() { tr '\0' '\n' <"$SCRATCH/$1.boot" | grep --after-context 1 'boot\.sh$' | tail -n 1; }

is_disk_detached() { [ -z "$(losetup --associated "$SCRATCH/$1.img")" ]; }

# Stops a host that hosts.rs has booted, and boots it from a new disk.
adopt_host() {
    local init=$1_init
    save_boot_command "$1"
    on "$1" rm /release/ironclad
    on "$1" use_test_internet "$SITE" shop.example <"$SCRATCH/pebble.crt"
    cp "$(command -v wireguard-go)" "$(root_of "$1")/usr/bin/"

    # A real host has these in devtmpfs.
    {
        printf '%s\n' 'd /dev/net' 'c /dev/net/tun 666 - - - 10:200' 'c /dev/loop-control 600 - - - 10:237'
        seq 0 63 | sed 's|.*|b /dev/loop& 600 - - - 7:&|'
    } >"$(root_of "$1")/etc/tmpfiles.d/devices.conf"

    kill -KILL "${!init}"
    eventually test ! -e "/proc/${!init}"
    boot_new_disk "$1"
}

# Boots a host that has the files of the latest release, and no state.
boot_new_disk() {
    rm -f "$SCRATCH/$1.img"
    truncate --size $DISK_SIZE "$SCRATCH/$1.img"
    mkfs.ext4 -q -m 0 -E lazy_journal_init=1 -d "$(root_directory "$1")" "$SCRATCH/$1.img"

    restore_power "$1"
    at "$1" tar -C /usr/local -xzof - --strip-components=1 <"$SCRATCH/releases/$version/ironclad-$version-linux-$ARCH.tar.gz"
    eventually at "$1" systemctl is-system-running
    at "$1" sync --file-system /
}

# The host falls silent first, so that it acknowledges nothing while its disk fails.
cut_power() {
    local init=$1_init
    ip link set "$(switch_port "$1")" down
    rm "$SCRATCH/$1.pid"
    mapfile -t hosts < <(printf '%s\n' "${hosts[@]}" | sed "/^$1$/d")

    # EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
    perl -e 'open(DIR, "<", shift) && ioctl(DIR, 0x8004587d, $flags = pack("L", 2)) or die $!' "$(root_directory "$1")"
    kill -KILL "${!init}"
    umount --lazy "$(root_directory "$1")"
    eventually is_disk_detached "$1"
}

restore_power() {
    local init=$1_init
    mount -o $MOUNT_OPTIONS "$SCRATCH/$1.img" "$(root_directory "$1")"
    power_on "$1"
    ip link set "$(switch_port "$1")" up
    echo "${!init}" >"$SCRATCH/$1.pid"
}

# join_host HOST: gets a token on $operator.
join_host() {
    local role=--control-plane output flags
    [ "$1" != $WORKER ] || role=
    output=$(at "$operator" ironclad token create $role) || return

    read -ra flags <<<"$(sed -n 's/.*join //p' <<<"$output")"
    at "$1" timeout "$COMMAND_SECONDS" ironclad install ${layout:+"$layout"} "${flags[@]}"
}

# export_credentials HOST: gives the clients outside the hosts a new kubeconfig and certificate.
export_credentials() {
    local pki=/etc/ironclad/pki copy
    [ -z "$layout" ] || pki=/var/lib/ironclad/pki
    copy=$(mktemp --directory "$SCRATCH/pki.XXXXXX")

    at "$1" tar -C $pki -c ca.crt admin.crt admin.key | tar -C "$copy" -x || return
    at "$1" ironclad kubeconfig >"$copy/kubeconfig" || return
    sed "s|server: .*|server: https://$API_VIP:6443|" "$copy/kubeconfig" >"$KUBECONFIG"
    ln --symbolic --force --no-dereference "$copy" "$SCRATCH/pki"
}
