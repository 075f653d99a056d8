# Every command a developer or CI runs.

target := env("CARGO_TARGET_DIR", "target")
# What benchmarks of a control plane start. Benchmarks name no package: cargo would choose other features, and build all anew.
control_plane := "--bin ironclad-pki --bin ironclad-store --bin ironclad-apiserver"
workloads := control_plane + " --bin ironclad-scheduler --bin ironclad-controller-manager --bin ironclad --bench workloads"
# The static programs of the images that every node has.
images := 'RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --target "$(uname -m)-unknown-linux-gnu" -p ironclad-pause -p ironclad-demo'
# The tests of a night run the daemons as people do: those built for debugging are too slow for a hundred pods, and for an emulator.
night := 'PROGRAMS="$(realpath ' + target + '/release)" cargo test --workspace --test daemons --'

# list them
default:
    @just --list

# Install missing packages, then run what CI runs: formatting, lints and tests
ci:
    deploy/test.sh

# Run the same without installing packages
test:
    deploy/test.sh --no-install

# Run the slow tier: QEMU, Docker and chaos tests (needs root)
test-slow:
    deploy/test.sh --slow

# format everything
fmt:
    cargo fmt --all

# lints as errors
lint:
    cargo clippy --workspace --all-targets -- -D warnings

# licences, sources and duplicate versions of dependencies (cargo install cargo-deny)
deny:
    cargo deny check bans licenses sources

# ten thousand simulated clusters, other ones every day; a failing seed prints itself, `just sim n` replays it
sim-nightly:
    FIRST=$(( $(date +%s) / 86400 * 10000 )) SEEDS=10000 cargo test --release -p ironclad-store --test simulation seeds_keep

# every program, optimised; with a benchmark, so that all share one build
[private]
released:
    cargo build --release --bins --bench cluster
    {{images}}

# five hundred kills of what runs a hundred pods, while they are replaced (needs root)
kills-nightly: released
    KILLS=500 REPLICAS=100 {{night}} outlives_what_is_killed

# 110 pods are replaced for ten minutes, and leave nothing behind (needs root)
churn-nightly: released
    KILLS=0 CHURN_S=600 REPLICAS=110 {{night}} outlives_what_is_killed

# a node has no API server for six minutes, longer than pods tolerate its silence; another cannot write to its disk (needs root)
outage-nightly: released
    AWAY_S=360 {{night}} outage_of

# pods and their cluster outlive a power cut and a clock that jumps, in a virtual machine (needs root)
power-nightly: released
    POWER_CUT=1 {{night}} under_cgroup_v2

# pods under AppArmor and under SELinux, in virtual machines (needs root)
confined-nightly: released
    bash -c 'source deploy/packages.sh && install_missing apparmor secilc'
    CONFINED=1 {{night}} confined_by

# a control plane of five loses two machines at once, its leader among them (needs root)
five-nightly: released
    MEMBERS=5 {{night}} control_plane_survives_its_leader

# the lab of six machines with its slow faults too: an upgrade of each under load, a full disk (needs root and Docker)
lab-nightly: released
    LAB_SLOW=1 {{night}} lab_of_six_machines

# one simulated cluster
sim seed:
    SEED={{seed}} cargo test -p ironclad-store --test simulation seeds_keep -- --nocapture

# a cluster from this checkout, below ./target/cluster
up:
    cargo run --bin ironclad -- up --data-dir target/cluster

# stop it and remove every trace
down:
    cargo run --bin ironclad -- down --data-dir target/cluster --purge

# a cluster of two machines, or three, as network namespaces of this one (needs root); `just lab-netns down` removes them
lab-netns what="up" machines="2":
    cargo build --profile quick --bin ironclad
    {{images}}
    deploy/lab-netns.sh {{what}} {{machines}} "{{target}}/quick/ironclad"

# a cluster of six machines as containers of Docker (docs/lab.md); `just lab-compose down` removes it
lab-compose what="up":
    [ {{what}} = down ] || cargo build --profile quick --bin ironclad
    [ {{what}} = down ] || {{images}}
    deploy/lab-compose.sh {{what}} "{{target}}/quick/ironclad"

# Debian in an emulated machine: the services of `ironclad install` come up, and are upgraded while pods run (needs root; minutes)
boot-systemd: released
    bash -c 'source deploy/packages.sh && install_missing debootstrap "${TEST_PACKAGES[@]}" && fetch_vm_kernel && fetch_vm_debian'
    {{night}} boot

# write the reference pages and the cases that tests compare with the code
bless:
    BLESS=1 cargo test --workspace --test docs
    BLESS=1 cargo test -p ironclad-store --lib golden

# how quick and how small a one-node cluster is (needs root); the figures of docs/benchmarks.md
bench-cluster:
    cargo build --release --bin ironclad --bench cluster
    {{images}}
    cargo bench --bench cluster

# a node with many pods (needs root): 30 at once, containers that are killed, 100 that do nothing; the figures of docs/benchmarks.md
bench-node: released
    cargo bench --bench cluster -- node

# three members killed, stopped, cut off and filled up for so long, while clients look (needs root); see integration-tests/tests/store_chaos.rs
chaos seed="1" seconds="0":
    cargo build -p ironclad-store -p ironclad-auth --bins
    SEED={{seed}} SECONDS={{seconds}} cargo test --workspace --test daemons store_chaos

# one fuzz target for ten minutes, from the corpus that is kept; what it finds worth keeping goes there
fuzz name seconds="600":
    FUZZ_UNPACK=$PWD/target/corpus cargo test --workspace --test fuzz every_target
    cd fuzz && RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=../target/fuzz cargo fuzz run -s none {{name}} ../target/corpus/{{name}} -- -max_total_time={{seconds}}
    mkdir -p target/corpus-small/{{name}}
    cd fuzz && RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=../target/fuzz cargo fuzz run -s none {{name}} -- -merge=1 ../target/corpus-small/{{name}} ../target/corpus/{{name}}
    FUZZ_PACK=$PWD/target/corpus-small cargo test --workspace --test fuzz every_target

# the store beside Debian's etcd: one and three members, memory, start and disk (half an hour); the figures of docs/benchmarks.md
bench-store seconds="5":
    cargo build --release --bin ironclad-store --example load
    crates/store/examples/bench.sh "{{target}}/release" {{seconds}}

# the API server on the store, over TLS and HTTP/2, durable (five minutes); the figures of docs/benchmarks.md; with KUBERNETES_BIN, where kube-apiserver and etcd are, the same of these
bench-apiserver seconds="5" objects="10000":
    cargo build --release {{control_plane}} --example load_api
    crates/apiserver/examples/bench.sh "{{target}}/release" {{seconds}} {{objects}}

# `ironclad up` and a whole control plane of Kubernetes, which is in KUBERNETES_BIN, in turns
bench-planes:
    cargo build --release --bin ironclad --bin ironclad-pki --example load_api
    crates/apiserver/examples/planes.sh "{{target}}/release"

# our API server's answers beside Kubernetes', for every field of the kinds named (all: half an hour); KUBERNETES_BIN is where kube-apiserver and etcd are
compare *kinds:
    cargo build -p ironclad
    integration-tests/compare/run.sh "{{target}}/debug/ironclad" {{kinds}}

# the stories of a control plane, told to Kubernetes' own programs in KUBERNETES_BIN (needs root)
compare-stories name="":
    cargo build --workspace --bins --tests
    integration-tests/compare/stories.sh "{{target}}/debug" {{name}}

# records where kube-scheduler, which is in KUBERNETES_BIN, puts random pods and how it scores the nodes: ours is tested against that
record-placements:
    cargo build -p ironclad
    integration-tests/compare/placements.py "{{target}}/debug/ironclad" >crates/scheduler/tests/recorded.jsonl

# the proxy with up to ten thousand Services: time to rules, connections lost (needs root); the figures of docs/benchmarks.md; with KUBERNETES_BIN, where kube-proxy is, the same of that
bench-proxy:
    cargo build --release {{control_plane}} --bin ironclad-proxy --bin ironclad-dns --bin ironclad --bench proxy
    cargo bench --bench proxy

# the cluster's DNS beside Debian's dnsmasq and BIND, each on one core; the figures of docs/benchmarks.md
bench-dns seconds="10":
    bash -c 'source deploy/packages.sh && install_missing dnsperf dnsmasq-base bind9'
    cargo build --release --example serve_zone
    crates/dns/examples/bench.sh "{{target}}/release" {{seconds}}

# the Ingress controller beside Debian's nginx; the figures of docs/benchmarks.md
bench-ingress seconds="2" rounds="9":
    bash -c 'source deploy/packages.sh && install_missing nginx-light wrk curl'
    cargo build --release --example serve_ingress
    crates/ingress/examples/bench.sh "{{target}}/release" {{seconds}} {{rounds}}

# the scheduler's decisions alone: latency among many nodes and pods (half a minute); the figures of docs/benchmarks.md
bench-decisions nodes="5000" pods="50000":
    cargo build --release --example bench_algorithm
    "{{target}}/release/examples/bench_algorithm" {{nodes}} {{pods}}

# the scheduler with simulated nodes (needs root; a minute); the figures of docs/benchmarks.md
bench-scheduler:
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- scheduler

# the controllers with simulated nodes (needs root; two minutes); the figures of docs/benchmarks.md
bench-controllers:
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- controllers

# very many simulated nodes, and pods at a fixed rate (needs root; minutes, and gigabytes)
bench-fleet nodes="130000" rate="1000" seconds="60":
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- fleet {{nodes}} {{rate}} {{seconds}}
