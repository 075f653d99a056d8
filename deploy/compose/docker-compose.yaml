# Three control plane nodes and three workers on one network. `just lab-compose` builds the image and starts
# them. See docs/lab.md.
x-machine: &machine
  image: ironclad-lab
  pull_policy: never
  init: true
  restart: unless-stopped
  # Avoid `privileged`, which also exposes host devices. docs/lab.md explains each capability.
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
    <<: *machine
    container_name: control1
    hostname: control1
    command: [first]
    networks: {lab: {ipv4_address: 10.77.0.11}}
    volumes: [control1:/var/lib/ironclad, tokens:/join]
  control2:
    <<: *machine
    container_name: control2
    hostname: control2
    command: [control-plane]
    networks: {lab: {ipv4_address: 10.77.0.12}}
    volumes: [control2:/var/lib/ironclad, tokens:/join]
  control3:
    <<: *machine
    container_name: control3
    hostname: control3
    command: [control-plane]
    networks: {lab: {ipv4_address: 10.77.0.13}}
    volumes: [control3:/var/lib/ironclad, tokens:/join]
  worker1:
    <<: *machine
    container_name: worker1
    hostname: worker1
    command: [node]
    networks: {lab: {ipv4_address: 10.77.0.21}}
    volumes: [worker1:/var/lib/ironclad, tokens:/join]
  worker2:
    <<: *machine
    container_name: worker2
    hostname: worker2
    command: [node]
    networks: {lab: {ipv4_address: 10.77.0.22}}
    volumes: [worker2:/var/lib/ironclad, tokens:/join]
  worker3:
    <<: *machine
    container_name: worker3
    hostname: worker3
    command: [node]
    networks: {lab: {ipv4_address: 10.77.0.23}}
    volumes: [worker3:/var/lib/ironclad, tokens:/join]

networks:
  lab:
    name: lab
    ipam: {config: [{subnet: 10.77.0.0/24}]}

volumes: {control1: , control2: , control3: , worker1: , worker2: , worker3: , tokens: }
