# A published port behaves like a listening socket.
# Attributes: ports
CURL=(curl --silent --show-error --fail --noproxy '*' --max-time 2)

# These take ADDRESS:PORT. The server responds with the client's address.
from_client() { outside "${CURL[@]}" "http://$1/cgi-bin/peer"; }
from_host() { succeeds "${CURL[@]}" "http://$1/cgi-bin/peer"; }

project <<'YAML'
services:
  web:
    <<: *box
    ports:
      - 8001:8080
      - 127.0.0.1:8002:8080
      - $SECOND_HOST_IP:8003:8080
      - 8004-8005:8079-8080
      - {target: 8080, published: "8006", mode: host}
  udp: {<<: *box, command: sh -c 'udp-server & exec serve', ports: [8001:5353/udp]}
  random: {<<: *box, ports: ["8080"]}
YAML
up

settles client-address "$CLIENT_IP" from_client "$HOST_IP:8001"
observe second-address from_client "$SECOND_HOST_IP:8001"
observe localhost from_host localhost:8001
observe own-address from_host "$HOST_IP:8001"
observe from-container succeeds inside udp "timeout 2 wget -O - http://$HOST_IP:8001/cgi-bin/peer"
observe loopback.host from_host 127.0.0.1:8002
observe loopback.client from_client "$HOST_IP:8002"
observe one-address.same from_client "$SECOND_HOST_IP:8003"
observe one-address.other from_client "$HOST_IP:8003"
observe range from_client "$HOST_IP:8005"
observe host-mode from_client "$HOST_IP:8006"
observe unpublished from_client "$HOST_IP:8080"
settles udp "$CLIENT_IP" outside timeout 2 bash -c "exec 5<>/dev/udp/$HOST_IP/8001; echo request >&5; head -n 1 <&5"
observe port-command compose port --protocol udp udp 5353
random_port=$(compose port random 8080 | sed 's/.*://') || true
observe random from_client "$HOST_IP:$random_port"

# Docker's random ports start at 32768, above the range of NodePorts.
observe node-ports outside timeout 20 bash -c "
  for port in {30000..32767}; do
    if [ \$port != '$random_port' ] && true 2>/dev/null >/dev/tcp/$HOST_IP/\$port; then echo open; fi
  done"

mkdir ../rival
echo listener >../rival/index.html
busybox httpd -f -p 8010 -h ../rival &
(
  cd ../rival || exit
  project <<<'services: {web: {<<: *box, environment: {NAME: rival}, ports: ["${PORT:-8010}:8080"]}}'
  settles in-use.before listener outside "${CURL[@]}" "http://$HOST_IP:8010"
  observe in-use.by-process exit_code up
  observe in-use.after outside "${CURL[@]}" "http://$HOST_IP:8010"
  PORT=8001 observe in-use.by-project exit_code up
  observe in-use.runs count start-rival
  compose down || true
)

compose down
settles closed failed from_client "$HOST_IP:8001"
