#!/bin/bash
# Usage: firewall.sh docker|ufw|firewalld
#
# Runs a cluster on the hosts n1 and n2 behind a firewall. On n1, which has one service per daemon, the firewall starts
# before Ironclad. On n2, which has one process, it starts afterwards. This script is the client outside the cluster.
source "$(dirname "$0")/steps.sh"
firewall=$1

# The only manual rules: who may connect to the API server and the node agent is the administrator's decision.
start_firewall() {
    case $1 in
    docker)
        # Docker drops forwarded packets only if it has enabled forwarding itself.
        sysctl --quiet net.ipv4.ip_forward=0
        systemctl start docker
        ;;
    ufw) ufw allow 6443,10250/tcp && ufw --force enable ;;
    firewalld) firewall-offline-cmd --add-port={6443,10250}/tcp && systemctl start firewalld ;;
    esac
}

reload_firewall() {
    case $1 in
    docker) systemctl restart docker ;;
    ufw) ufw reload ;;
    firewalld) firewall-cmd --reload ;;
    esac
}

# Starts what the firewall protects: a server on the host, and one in a network for which the host is the router.
start_private_servers() {
    ip netns add lan
    ip link add lan type veth peer name eth0 netns lan
    ip address add 10.84.0.1/24 dev lan && ip link set lan up
    ip -n lan address add 10.84.0.2/24 dev eth0 && ip -n lan link set eth0 up
    ip -n lan route add default via 10.84.0.1
    sysctl --quiet net.ipv4.ip_forward=1

    systemd-run --quiet python3 -m http.server 8000
    systemd-run --quiet ip netns exec lan python3 -m http.server 8000
}

create_pods() {
    for number in 1 2; do
        create_pod web$number "nodeName: n$number" 'env: [{name: DRAIN_SECONDS, value: "0"}]'
        expose web$number 3000$number
    done
    wait_until_ready pod/web1
    wait_until_ready pod/web2
}

# from_pod POD ADDRESS: requests a page.
from_pod() {
    timeout 10 ironclad exec "$1" -- /demo fetch "$2"
}

check_pod_traffic() {
    local client server
    for client in web1 web2; do
        for server in web1 web2; do
            eventually prints "pod: $server" from_pod $client "$(field pod/$server .status.podIP):8080"
            eventually prints "pod: $server" from_pod $client $server.default.svc.cluster.local
        done
        eventually prints outside from_pod $client 10.83.0.254:8000
        eventually prints "pod: $client" fetch "$(field service/$client .spec.clusterIP)"
    done
    eventually ironclad status
}

# Connects to the API server's cluster IP from the network namespace of this host's pod.
check_api_access() {
    eventually nsenter --net --target "$(pgrep -x demo)" curl --fail --insecure --max-time 3 https://10.96.0.1/readyz
}

check_traffic() {
    on n1 check_pod_traffic
    on n1 check_api_access
    on n2 check_api_access
    for node in 1 2; do
        for server in 1 2; do
            eventually prints "pod: web$server" fetch 10.83.0.$node:3000$server
        done
    done

    fails fetch 10.84.0.2:8000
    if [ "$firewall" != docker ]; then
        fails fetch 10.83.0.1:8000
        on n1 fails from_pod web1 10.83.0.1:8000
        on n1 fails from_pod web1 10.96.0.10:8000
    fi
}

uninstall() {
    ironclad uninstall --purge
    fails grep -ri ironclad <(nft list ruleset) /etc/firewalld /etc/ufw
}

outside=$(mktemp -d)
echo outside >"$outside/index.html"
busybox httpd -f -p 8000 -h "$outside" &
trap '[ $? = 0 ] || for host in n1 n2; do on $host print_journal; done; kill $!; rm -r "$outside"' EXIT

run on n1 start_private_servers
ip route add 10.84.0.0/24 via 10.83.0.1
eventually fetch 10.84.0.2:8000
eventually fetch 10.83.0.1:8000

run on n1 start_firewall "$firewall"
run on n1 /release/ironclad install
read -ra join_flags <<<"$(on n1 ironclad token create | sed -n 's/.*join //p')"
run on n2 /release/ironclad install --one-process "${join_flags[@]}"
run on n2 start_firewall "$firewall"
run on n1 create_pods
run check_traffic

for host in n1 n2; do run on $host reload_firewall "$firewall"; done
run check_traffic
run on n1 check_no_problem_is_open
for host in n2 n1; do run on $host uninstall; done
