# An Ironclad cluster whose nodes are Docker containers. Load the node image first.
#
#   docker compose up -d                One control-plane node and two workers
#   docker compose --profile ha up -d   Three of each
#   docker exec control1 kubeconfig     Wait for the cluster, and print a kubeconfig
x-node: &node
  image: ironclad-node:dev
  pull_policy: never
  restart: unless-stopped
  # Avoid `privileged`, which also exposes host devices. The first three are not among Docker's defaults.
  cap_drop: [ALL]
  cap_add:
    - SYS_ADMIN
    - SYS_PTRACE
    - NET_ADMIN
    - AUDIT_WRITE
    - CHOWN
    - DAC_OVERRIDE
    - FOWNER
    - FSETID
    - KILL
    - MKNOD
    - NET_BIND_SERVICE
    - NET_RAW
    - SETFCAP
    - SETGID
    - SETPCAP
    - SETUID
    - SYS_CHROOT
  # Docker's default seccomp profile blocks pivot_root and keyctl, which the container runtime needs.
  security_opt: [seccomp=unconfined, apparmor=unconfined]
  stop_grace_period: 20s

services:
  control1:
    <<: *node
    container_name: control1
    hostname: control1
    command: [up]
    ports:
      - 127.0.0.1:${API_PORT:-6443}:6443
      - 127.0.0.1:${HTTP_PORT:-80}:80
      - 127.0.0.1:${HTTPS_PORT:-443}:443
    networks: {lab: {ipv4_address: 10.77.0.11}}
    volumes: [control1:/var/lib/ironclad, tokens:/join]
  control2:
    <<: *node
    container_name: control2
    hostname: control2
    profiles: [ha]
    command: [join, --control-plane]
    networks: {lab: {ipv4_address: 10.77.0.12}}
    volumes: [control2:/var/lib/ironclad, tokens:/join]
  control3:
    <<: *node
    container_name: control3
    hostname: control3
    profiles: [ha]
    command: [join, --control-plane]
    networks: {lab: {ipv4_address: 10.77.0.13}}
    volumes: [control3:/var/lib/ironclad, tokens:/join]
  worker1:
    <<: *node
    container_name: worker1
    hostname: worker1
    command: [join]
    networks: {lab: {ipv4_address: 10.77.0.21}}
    volumes: [worker1:/var/lib/ironclad, tokens:/join]
  worker2:
    <<: *node
    container_name: worker2
    hostname: worker2
    command: [join]
    networks: {lab: {ipv4_address: 10.77.0.22}}
    volumes: [worker2:/var/lib/ironclad, tokens:/join]
  worker3:
    <<: *node
    container_name: worker3
    hostname: worker3
    profiles: [ha]
    command: [join]
    networks: {lab: {ipv4_address: 10.77.0.23}}
    volumes: [worker3:/var/lib/ironclad, tokens:/join]

networks:
  lab:
    name: lab
    ipam: {config: [{subnet: 10.77.0.0/24}]}

volumes: {control1: , control2: , control3: , worker1: , worker2: , worker3: , tokens: }
