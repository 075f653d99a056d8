# Which names resolve, and who reaches whom.
# Attributes: networks profiles scale
project <<'YAML'
services:
  client: {<<: *box, networks: [default, back]}
  my_api: {<<: *box, hostname: apihost, networks: {default: {aliases: [api.internal]}}}
  db: {<<: *box, networks: [back]}
  replicated: {<<: *box, scale: 2, environment: {NAME: replicated}}
  debug: {<<: *box, profiles: [debug], environment: {NAME: debug}}
  unready:
    <<: *box
    # It becomes healthy only if its name works before then.
    healthcheck: {test: "wget -q -O /tmp/reached http://unready:8080/cgi-bin/peer", interval: 1s, retries: 60}
networks: {back: {internal: true}}
YAML
up --wait

# reaches SERVICE HOST
reaches() { succeeds inside "$1" "timeout 2 wget -q -O - http://$2:8080/cgi-bin/peer"; }

for name in my_api api.internal db client replicated; do
  settles "reaches.$name" yes reaches client $name
done
observe reaches.hostname reaches client apihost
observe reaches.container-name reaches client names-db-1
observe other-network.by-name reaches my_api db
observe other-network.by-address reaches my_api "$(inside db 'hostname -i')"
observe internal-network.egress succeeds inside db 'timeout 2 record escaped'

observe_inside my_api <<'PROBES'
peer-address       [ "$(wget -q -O - http://replicated:8080/cgi-bin/peer)" = "$(hostname -i)" ] && echo kept
replica-addresses  nslookup -type=a replicated | grep -c ^Name:
service-variables  env | grep -E '^(DB|CLIENT)_(PORT|SERVICE)' | wc -l
credentials        find /run /var/run -name token 2>/dev/null | wc -l
PROBES
observe default-hostname-is-container-id succeeds inside client 'hostname | grep -Ex "[0-9a-f]{12}"'

settles scale 2 count start-replicated
compose exec -T --index 2 replicated touch /tmp/second
observe index.1 compose exec -T --index 1 replicated ls /tmp
observe index.2 compose exec -T --index 2 replicated ls /tmp
observe profile.inactive count start-debug

export COMPOSE_PROFILES=debug
up --scale replicated=3
settles profile.active 1 count start-debug
settles scale-flag 3 count start-replicated
