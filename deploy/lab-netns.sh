#!/bin/sh
# deploy/lab-netns.sh up|down 2|3 IRONCLAD: a cluster of two machines, or three, as network namespaces of this one. `one` and `two`
# share a link, `three` is behind a router. Nothing leaves them. Needs root.
# Their data is in the directory ironclad-lab below $IRONCLAD_LAB, or below /var/lib.
set -eu
usage="usage: deploy/lab-netns.sh up|down 2|3 IRONCLAD"
ironclad=$(readlink -f "${3:?$usage}")
lab=${IRONCLAD_LAB:-/var/lib}/ironclad-lab
joining=two
[ "$2" = 2 ] || joining="two three"

machine() { # NAME ADDRESS GATEWAY
    ip netns add "lab-$1"
    ip link add eth0 netns "lab-$1" type veth peer name "$1" netns lab-net
    ip -n lab-net link set "$1" master switch up
    ip -n "lab-$1" link set lo up
    ip -n "lab-$1" addr add "$2/24" dev eth0
    ip -n "lab-$1" link set eth0 up
    ip -n "lab-$1" route add default via "$3"
}

on() { # NAME COMMAND...: not `ip netns exec`, which hides cgroups from containers
    name=$1
    shift
    nsenter --net="/run/netns/lab-$name" "$@"
}

up() {
    ip netns add lab-net
    ip -n lab-net link add switch type bridge
    ip -n lab-net link set switch up
    ip -n lab-net addr add 10.77.1.254/24 dev switch
    ip -n lab-net addr add 10.77.2.254/24 dev switch
    on net sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.switch.send_redirects=0
    machine one 10.77.1.1 10.77.1.254
    machine two 10.77.1.2 10.77.1.254
    [ "$2" = 2 ] || machine three 10.77.2.3 10.77.2.254
    on one "$ironclad" up --detach --data-dir "$lab/one" --node-name one
    join=$(on one "$ironclad" token create --data-dir "$lab/one")
    for name in $joining; do
        # The command that was printed, with this build's program.
        # shellcheck disable=SC2086
        on "$name" "$ironclad" ${join#ironclad } --detach --data-dir "$lab/$name" --node-name "$name"
    done
    cat <<END

The machines are the network namespaces lab-one, lab-two, … Look around:
  nsenter --net=/run/netns/lab-one kubectl --kubeconfig $lab/one/admin.kubeconfig get nodes -o wide
  nsenter --net=/run/netns/lab-two ip route          # to the others' pods
  kill -9 \$(cat $lab/two/ironclad.pid)               # a machine that fails; its pods run on
  nsenter --net=/run/netns/lab-two $ironclad join --detach --data-dir $lab/two
Remove them: just lab-netns down
END
}

down() {
    for name in three two one; do
        if [ -e "/run/netns/lab-$name" ]; then
            on "$name" "$ironclad" down --purge --force --delete-volumes --data-dir "$lab/$name"
            ip netns del "lab-$name"
        fi
    done
    [ ! -e /run/netns/lab-net ] || ip netns del lab-net
    rm -rf "$lab"
}

case $1 in
up | down) "$1" "$@" ;;
*) echo "$usage" >&2 && exit 2 ;;
esac
