# Commands for development, tests and benchmarks. docs/benchmarks.md has the benchmark results.

target := env("CARGO_TARGET_DIR", "target")
# The targets of the workload benchmarks. Naming a package instead would change the features and rebuild everything.
workloads := "--bin ironclad --bench workloads"
# Runs integration tests against release binaries. Debug builds are too slow for 100 pods or for QEMU.
night := 'PROGRAMS="$(realpath ' + target + '/release)" cargo test --workspace --test daemons --'
# How many conformance specs run at once. Those marked [Serial] run alone, at the end.
processes := "4"

# List the recipes
default:
    @just --list

# Install missing packages, then run the gate of CI: formatting, lints and tests
ci:
    deploy/test.sh

# Run the unit and simulation tests, which need no root
test-unit:
    deploy/test.sh --unit

# Run the gate without installing packages
test:
    deploy/test.sh --no-install

# Run all other tests, or those of some areas; add --resume to continue a run (needs root)
test-full *options:
    deploy/test.sh --full {{options}}

# Run the Kubernetes conformance suite against a cluster with two or more nodes (docs/conformance.md)
conformance e2e_test kubeconfig focus='\[Conformance\]':
    @test -x {{quote(e2e_test)}} || { echo "error:" {{quote(e2e_test)}} "is not executable. See docs/conformance.md for where to get e2e.test." >&2; exit 1; }
    @test -x "$(dirname "$(realpath {{quote(e2e_test)}})")/ginkgo" || { echo "error: keep ginkgo beside e2e.test, as in their archive." >&2; exit 1; }
    @test -r {{quote(kubeconfig)}} || { echo "error: cannot read the kubeconfig" {{quote(kubeconfig)}} >&2; exit 1; }
    suite=$(realpath {{quote(e2e_test)}}) && \
        "$(dirname "$suite")/ginkgo" --procs={{processes}} --focus={{quote(focus)}} --silence-skips --timeout=24h "$suite" -- \
        --kubeconfig="$(realpath {{quote(kubeconfig)}})" --provider=skeleton --report-dir="$(realpath -m "{{target}}/conformance")"

# Build and sign a release in target/dist (docs/releasing.md)
release *options:
    deploy/release.sh {{options}}

# Build unsigned packages and a node image for this host's architecture in target/dist
dist *options:
    deploy/release.sh --unsigned --arch "$(dpkg --print-architecture)" {{options}}

# Build the documentation site in target/site, and check its links
docs:
    bash -c 'source deploy/packages.sh && install_site_tools'
    deploy/docs.py site "{{target}}/site"

# Format the code
fmt:
    cargo fmt --all

# Run clippy with warnings as errors
lint:
    cargo clippy --workspace --all-targets -- -D warnings

# Simulate 10,000 store clusters, with different seeds each day
sim-nightly:
    FIRST=$(( $(date +%s) / 86400 * 10000 )) SEEDS=10000 cargo test --release -p ironclad-store --test store simulation::invariants_hold

# Build `ironclad` in release mode. Including a benchmark gives all recipes the same features.
[private]
released:
    cargo build --release --bin ironclad --bench cluster

# Kill the daemons 500 times while 100 pods are replaced (needs root)
kills-nightly: released
    KILLS=500 REPLICAS=100 {{night}} survives_repeated_kills

# Replace 110 pods for ten minutes and check for leaks (needs root)
churn-nightly: released
    KILLS=0 CHURN_S=600 REPLICAS=110 {{night}} survives_repeated_kills

# Test a six-minute API server outage and a read-only node disk (needs root)
outage-nightly: released
    AWAY_S=360 {{night}} root_node_outage_

# Test a power loss and a clock jump in a virtual machine (needs root)
power-nightly: released
    POWER_CUT=1 {{night}} enforces_cgroup_v2_limits

# Kill two of five control-plane hosts, including the leader (needs root)
five-nightly: released
    MEMBERS=5 {{night}} control_plane_survives_leader_loss

# Run the Docker lab test with rolling upgrades and a full disk (needs root and Docker)
lab-nightly: released
    LAB_SLOW=1 {{night}} six_host_lab

# Replay one store simulation
sim seed:
    SEED={{seed}} cargo test -p ironclad-store --test store simulation::invariants_hold -- --nocapture

# Start a cluster from this checkout, in target/cluster
up:
    cargo run --bin ironclad -- up --data-dir target/cluster

# Stop that cluster and delete its data
down:
    cargo run --bin ironclad -- down --data-dir target/cluster --purge

# Start two or three nodes in network namespaces; `just lab-netns down` removes them (needs root)
lab-netns what="up" machines="2":
    cargo build --profile quick --package ironclad --no-default-features
    deploy/lab-netns.sh {{what}} {{machines}} "{{target}}/quick/ironclad"

# Start six nodes in Docker (docs/lab.md); `just lab-compose down` removes them
lab-compose what="up":
    [ {{what}} = down ] || cargo build --profile quick --package ironclad --no-default-features
    deploy/lab-compose.sh {{what}} "{{target}}/quick/ironclad"

# Regenerate the reference pages and golden files
bless:
    BLESS=1 cargo test --workspace --test unprivileged docs::
    BLESS=1 cargo test -p ironclad-store --lib golden

# Measure the start time and idle footprint of a one-node cluster (needs root)
bench-cluster:
    cargo build --release --bin ironclad --bench cluster
    cargo bench --bench cluster

# Measure disk writes, memory over time and memory per object (needs root; 45 minutes for all scenarios)
bench-footprint *scenario:
    cargo build --release --bin ironclad --bench footprint
    cargo bench --bench footprint -- {{scenario}}

# Replace pods for an hour, and fail if memory, disk or file descriptors grow (needs root)
soak minutes="60": (bench-footprint "soak" minutes)

# Measure pod start latency and the cost of 100 idle pods (needs root)
bench-node: released
    cargo bench --bench cluster -- node

# Kill, pause and partition three store members under load (needs root)
chaos seed="1" seconds="0":
    cargo build --workspace --bin ironclad --test daemons
    SEED={{seed}} SECONDS={{seconds}} cargo test --workspace --test daemons store_chaos

# Run a fuzz target and add what it finds to the corpus
fuzz name seconds="600":
    FUZZ_UNPACK=$PWD/target/corpus cargo test --workspace --test unprivileged every_target
    cd fuzz && RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=../target/fuzz cargo fuzz run -s none {{name}} ../target/corpus/{{name}} -- -max_total_time={{seconds}}
    mkdir -p target/corpus-small/{{name}}
    cd fuzz && RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=../target/fuzz cargo fuzz run -s none {{name}} -- -merge=1 ../target/corpus-small/{{name}} ../target/corpus/{{name}}
    FUZZ_PACK=$PWD/target/corpus-small cargo test --workspace --test unprivileged every_target

# Compare the store with etcd (30 minutes)
bench-store seconds="5":
    cargo build --release --bin ironclad --example load
    integration-tests/benchmarks/store.sh "{{target}}/release" {{seconds}}

# Measure the API server; also kube-apiserver and etcd if KUBERNETES_BIN has them (5 minutes)
bench-apiserver seconds="5" objects="10000":
    cargo build --release --bin ironclad --example load_api
    integration-tests/benchmarks/apiserver.sh "{{target}}/release" {{seconds}} {{objects}}
    integration-tests/benchmarks/security.sh "{{target}}/release" {{seconds}}
    integration-tests/benchmarks/history.sh "{{target}}/release" {{objects}}

# Compare `ironclad up` with the Kubernetes control plane in KUBERNETES_BIN
bench-planes:
    cargo build --release --bin ironclad --example load_api
    integration-tests/benchmarks/control-planes.sh "{{target}}/release"

# Compare validation of every field with the kube-apiserver in KUBERNETES_BIN (30 minutes for all kinds)
compare *kinds:
    cargo build -p ironclad
    integration-tests/compare/run.sh "{{target}}/debug/ironclad" {{kinds}}

# Run the control plane scenarios against the Kubernetes binaries in KUBERNETES_BIN (needs root)
compare-scenarios name="":
    cargo build --workspace --bin ironclad --test daemons
    integration-tests/compare/scenarios.sh "{{target}}/debug" {{name}}

# Record the decisions of the kube-scheduler in KUBERNETES_BIN as test data
record-placements:
    cargo build -p ironclad
    integration-tests/compare/placements.py "{{target}}/debug/ironclad" >crates/scheduler/tests/recorded.jsonl

# Measure the proxy with 10,000 Services; also kube-proxy if KUBERNETES_BIN has it (needs root)
bench-proxy:
    cargo build --release --bin ironclad --bench proxy
    cargo bench --bench proxy

# Compare the DNS server with dnsmasq and BIND
bench-dns seconds="10":
    bash -c 'source deploy/packages.sh && install_missing dnsperf dnsmasq-base bind9'
    cargo build --release --example serve_zone
    integration-tests/benchmarks/dns.sh "{{target}}/release" {{seconds}}

# Compare the Ingress controller with nginx
bench-ingress seconds="2" rounds="9":
    bash -c 'source deploy/packages.sh && install_missing nginx-light nghttp2-client wrk curl'
    cargo build --release --example serve_ingress
    integration-tests/benchmarks/ingress.sh "{{target}}/release" {{seconds}} {{rounds}}

# Measure the latency of the scheduling algorithm alone
bench-decisions nodes="5000" pods="50000":
    cargo build --release --example bench_algorithm
    "{{target}}/release/examples/bench_algorithm" {{nodes}} {{pods}}

# Measure the scheduler with simulated nodes (needs root)
bench-scheduler:
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- scheduler

# Measure the controllers with simulated nodes (needs root)
bench-controllers:
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- controllers

# Create pods at a fixed rate on a very large simulated cluster (needs root and several GiB of memory)
bench-fleet nodes="130000" rate="1000" seconds="60":
    cargo build --release {{workloads}}
    cargo bench --bench workloads -- fleet {{nodes}} {{rate}} {{seconds}}
