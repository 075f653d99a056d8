# Uses the syntax that Docker Compose resolves. test.sh converts it before and after `docker-compose config`.
name: parsing
include: [included.yaml]

x-defaults: &defaults
  restart: unless-stopped
  environment: &variables
    PLAIN: ${SET}
    DEFAULT: ${UNSET:-${EMPTY:-nested}}
    ALTERNATIVE: ${SET:+yes}-${EMPTY+set}-${EMPTY:+unset}
    DOLLARS: $$HOME $${SET}
    NUMBER: 1.5

services:
  web:
    <<: *defaults
    image: registry.example/web:${TAG-1}
    command: serve --title "two words" 'it''s' a\ b
    environment:
      <<: *variables
      SET:
    ports: ["8080:80", "9000-9001:9000-9001/udp", {target: 443, published: "8443"}]
    depends_on: [my_db]
    networks:
      front: {aliases: [www]}
      back:
    healthcheck: {test: curl -f localhost, interval: 1m30s, retries: 2}
    deploy:
      replicas: ${REPLICAS}
      resources: {limits: {cpus: "0.5", memory: 64M}}
  my_db:
    extends: {file: included.yaml, service: cache}
    image: postgres:17
    volumes: ["data:/var/lib/postgresql/data", {type: tmpfs, target: /run}]
    networks: [back]
  debug:
    image: busybox
    profiles: [debug]

volumes: {data: }
networks: {front: , back: {internal: true}}
