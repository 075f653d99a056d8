# The attributes that set up a container's names and namespaces.

# These print probes.
reaches() { echo "timeout 5 wget -q -O /dev/null http://$1:8080/cgi-bin/peer && echo reached"; }
shares_with_host() { echo "[ \$(readlink /proc/self/ns/$1) = '$(readlink "/proc/self/ns/$1")' ] && echo shared"; }

service target
attribute container_name custom_name "$(reaches custom_name)"
attribute expose '[8080]' "$(reaches target)"

service client
attribute hostname myhost hostname
attribute domainname example.test 'hostname -f'
attribute extra_hosts '["fixed.test:203.0.113.7"]' 'awk "/fixed.test/ {print \$1}" /etc/hosts'
attribute links '["target:linked"]' "$(reaches linked)"
attribute external_links '["custom_name:external"]' "$(reaches external)"
attribute mac_address '"02:42:ac:11:00:77"' 'cat /sys/class/net/eth0/address'
attribute sysctls '{net.ipv4.tcp_keepalive_time: 321}' 'cat /proc/sys/net/ipv4/tcp_keepalive_time'

service resolver
attribute dns "[$CLIENT_IP]" "$(reaches target)"
attribute dns_opt '["attempts:1"]' 'grep -o attempts:1 /etc/resolv.conf'
attribute dns_search '[search.test]' 'grep -o search.test /etc/resolv.conf'
attribute sysctls '{net.core.somaxconn: 777}' 'cat /proc/sys/net/core/somaxconn'

service gateway
attribute extra_hosts '["host.docker.internal:host-gateway"]' 'timeout 5 wget -q -O - http://host.docker.internal:5000/v2/'

service host
attribute network_mode host 'ls -d /sys/class/net/client'
attribute ipc host "$(shares_with_host ipc)"
attribute pid host "$(shares_with_host pid)"
attribute uts host "[ \$(hostname) = $HOSTNAME ] && echo shared"

service sidecar
attribute environment '{PORT: 8081}'
attribute network_mode service:target "$(reaches 127.0.0.1)"
attribute pid service:target 'pidof httpd | wc -w'

service offline
attribute network_mode none "timeout 2 wget -q -O - http://$CLIENT_IP/cgi-bin/record || echo isolated"

service static
attribute networks '{fixed: {ipv4_address: 172.29.5.5}}' 'hostname -i'

observe_attributes 'networks: {fixed: {ipam: {config: [{subnet: 172.29.5.0/24}]}}}'
