# Helpers for the tests of `ironclad cluster upgrade`, which package this build as several releases. Source this file.
# shellcheck shell=bash disable=SC2034
source "$(dirname "$0")/steps.sh"

REPO=$(realpath "$(dirname "$0")/../../..")
SCRATCH=$(mktemp -d)
ARCH=$(dpkg --print-architecture)
WAIT_SECONDS=120
CLIENTS=$(dirname "$0")/clients.py
CONTROL_PLANE=(10.83.0.{1,2,3})

# The hosts get the releases from the test's own address.
RELEASES=http://10.83.0.254:8000

# The hosts whose logs are printed after a failure.
hosts=()

clean_up() {
    local status=$? host
    trap - ERR
    set +e
    if [ $status != 0 ]; then
        for host in "${hosts[@]}"; do on "$host" print_logs; done
    fi
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null
    rm -rf "$SCRATCH"
}
trap clean_up EXIT

print_logs() {
    echo "# logs of $(hostname)"
    timeout 30 ironclad status || true
    journalctl --no-pager --output=short-precise --lines=60 --unit='ironclad*' --unit=upgrade-ironclad --grep='^(?!time=)'
    tail -n 60 /var/lib/ironclad/ironclad.log 2>/dev/null
}

# root_of HOST: prints the path of a host's files.
root_of() {
    local init=$1_init
    echo "/proc/${!init}/root"
}

# Creates the keys, strips the binary, and serves the releases.
prepare_releases() {
    for key in trusted foreign; do
        openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$SCRATCH/$key.key"
    done
    strip -o "$SCRATCH/binary" "$(root_of n1)/release/ironclad"

    mkdir "$SCRATCH/releases"
    python3 -m http.server --directory "$SCRATCH/releases" 8000 >/dev/null 2>&1 &
}

# sign VERSION KEY
sign() (
    cd "$SCRATCH/releases/$1"
    [ -e SHA256SUMS ] || sha256sum ironclad* >SHA256SUMS
    openssl dgst -sha256 -sign "$SCRATCH/$2.key" -out SHA256SUMS.sig SHA256SUMS
)

# create_release VERSION FORMAT... <BINARY: lays out a release as deploy/release.sh does, without the other programs. A
# FORMAT is deb or tarball. The fastest compression costs less than the copies that it shortens.
create_release() {
    local dir=$SCRATCH/releases/$1 root=$SCRATCH/package
    mkdir -p "$dir" "$root"/{DEBIAN,usr/{bin,share/ironclad/proto,libexec/ironclad}}

    # Each release needs a binary of another size.
    { cat && printf "\n#%$((10#${1//./}))s\n" ''; } >"$root/usr/bin/ironclad"
    chmod 755 "$root/usr/bin/ironclad"
    install -m 755 /dev/stdin "$root/usr/libexec/ironclad/kubectl" <<<'#!/bin/false'
    echo "$1 $(stat -c %s "$root/usr/bin/ironclad")" >"$root/usr/share/ironclad/release"
    openssl pkey -in "$SCRATCH/trusted.key" -pubout -out "$root/usr/share/ironclad/release.pub"
    touch "$root/usr/share/ironclad/proto/only-in-$1"

    if [[ " ${*:2} " == *" tarball "* ]]; then
        tar -C "$root" --transform "s/^usr/ironclad-$1-linux-$ARCH/" -c usr | gzip -1 >"$dir/ironclad-$1-linux-$ARCH.tar.gz"
    fi
    if [[ " ${*:2} " == *" deb "* ]]; then
        install "$REPO"/deploy/debian/{postinst,prerm} "$root/DEBIAN/"
        # The hosts cannot download the dependencies that they lack.
        sed "s/@VERSION@/$1/; s/@ARCH@/$ARCH/; s/@SIZE@/1/; s/^Depends:.*/Depends: containerd\nMaintainer: Test <test@example.org>/" \
            "$REPO/deploy/debian/control" >"$root/DEBIAN/control"
        (cd "$root" && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
        dpkg-deb --root-owner-group -Zzstd -z1 --build "$root" "$dir/ironclad_$1_$ARCH.deb" >/dev/null
    fi

    rm -r "$root"
    sign "$1" trusted
}

# install_release HOST VERSION FORMAT
install_release() {
    if [ "$3" = deb ]; then
        cp "$SCRATCH/releases/$2"/*.deb "$(root_of "$1")/package.deb"
        on "$1" sh -c 'dpkg --force-unsafe-io --install /package.deb >/dev/null && rm /package.deb'
    else
        on "$1" tar -C /usr/local -xzof - --strip-components=1 <"$SCRATCH/releases/$2/ironclad-$2-linux-$ARCH.tar.gz"
    fi
    rm "$(root_of "$1")/release/ironclad"
    hosts+=("$1")
}

# join_flags [--control-plane]: prints the flags with which another host joins n1.
join_flags() {
    on n1 ironclad token create "$@" | sed -n 's/.*join //p'
}

# check_release VERSION: checks on a host that its files, dpkg's records and its daemons are those of a release.
check_release() {
    local prefix=/usr version size pid count=0
    [ ! -e /usr/local/bin/ironclad ] || prefix=/usr/local

    read -r version size <$prefix/share/ironclad/release
    test "$version $(echo $prefix/share/ironclad/proto/only-in-*)" = "$1 $prefix/share/ironclad/proto/only-in-$1"
    if [ $prefix = /usr ]; then
        test "$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' ironclad)" = "installed $1"
        test -z "$(dpkg --verify ironclad)"
    fi

    # A replaced Ingress process may still be draining its connections, so this checks the newest of each kind.
    for name in ironclad{,-host,-store,-apiserver,-host-agent,-scheduler,-controller-manager,-node-agent,-proxy,-dns,-ingress}; do
        pid=$(pgrep --newest --full "^[^ ]*$name (up|join|--plan)") || continue
        test "$name $(stat -L -c %s "/proc/$pid/exe")" = "$name $size"
        count=$((count + 1))
    done
    test $count != 0
    eventually test ! -e /etc/systemd/system/upgrade-ironclad.service
}

# all_run VERSION
all_run() {
    for host in "${hosts[@]}"; do run on "$host" check_release "$1"; done
}

create_site() {
    ironclad apply -f - <<YAML
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  replicas: 5
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,
           nodeTaintsPolicy: Honor, labelSelector: {matchLabels: {app: site}}}
      containers:
        - name: web
          image: ironclad/demo:0.1.0
          env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          readinessProbe: {httpGet: {path: /readyz, port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
---
{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {selector: {app: site}, ports: [{port: 80, targetPort: 8080}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: site},
 spec: {defaultBackend: {service: {name: site, port: {number: 80}}}}}
YAML
    timeout 120 ironclad rollout status deployment/site
}

# rejects REGEX COMMAND...: checks that a command fails, and that a line of its output matches.
rejects() {
    local output
    echo "# [${SECONDS}s] ${*:2}"
    if output=$("${@:2}" 2>&1); then echo "unexpectedly succeeded: $output" && return 1; fi
    echo "$output"
    grep -Eq -- "$1" <<<"$output" || { echo "expected /$1/" && return 1; }
}

containers() {
    for host in "${hosts[@]}"; do on "$host" sh -c 'pgrep -x demo | sort -n'; done
}
