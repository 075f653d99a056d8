#!/bin/bash
# Usage: check.sh STEP [ARGUMENT...]
#
# The steps of packaging.rs. They share the current directory, apart from `debian_package`, which runs on a booted host.
set -Eeuo pipefail
trap 'echo "check.sh:$LINENO: failed: $BASH_COMMAND" >&2' ERR

repo=$(dirname "$(realpath "$0")")/../../../..
URL=http://192.0.2.2:8000
OLD_VERSION=0.0.1

# Repeats a command for a minute until it succeeds.
eventually() {
    local deadline=$((SECONDS + 60)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || { echo "timed out waiting for: $*; last saw: $output" && return 1; }
        sleep 0.5
    done
}

# prints TEXT COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] || { echo "expected '$1' from ${*:2}: $output" && return 1; }
}

# fails_with TEXT COMMAND...
fails_with() {
    local output
    ! output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] || { echo "expected the error '$1' from ${*:2}: $output" && return 1; }
}

create_key() {
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1.key"
    openssl pkey -in "$1.key" -pubout -out "$1.pub"
}

# commands PAGE SECTION: prints the shell blocks of a section of the site.
commands() {
    python3 - "dist/docs/docs/operations/$1.html" "$2" <<'END'
import html, re, sys
section = open(sys.argv[1]).read().split(f'<h2 id="{sys.argv[2]}"')[1].split("<h2")[0]
blocks = re.findall(r'<code class="language-sh">(.*?)</code>', section, re.DOTALL)
print(html.unescape("\n".join(blocks)) or sys.exit("the section has no commands"))
END
}

# The tarball has a script in place of the binary, whose debug build takes long to compress.
signatures() {
    local tarball=ironclad-1.2.3-linux-amd64.tar.gz
    install=(sh "$repo/deploy/install.sh" --prefix "$PWD/prefix")
    create_key good && create_key other
    install -D <(printf '#!/bin/sh\necho ironclad 1.2.3\n') tree/bin/ironclad
    tar -czf $tarball tree
    sha256sum $tarball >SHA256SUMS

    fails_with 'has no key' "${install[@]}" $tarball
    fails_with 'cannot read a public key' "${install[@]}" --key missing.pub $tarball
    fails_with 'cannot get SHA256SUMS.sig' "${install[@]}" --key good.pub $tarball
    : >SHA256SUMS.sig
    fails_with 'is not signed' "${install[@]}" --key good.pub $tarball
    openssl dgst -sha256 -sign other.key -out SHA256SUMS.sig SHA256SUMS
    fails_with 'is not signed' "${install[@]}" --key good.pub $tarball

    # A forged file fails, with or without a forged checksum. So does a signed one under another version's name.
    openssl dgst -sha256 -sign good.key -out SHA256SUMS.sig SHA256SUMS
    mkdir forged && cp $tarball SHA256SUMS* forged/ && echo >>forged/$tarball
    fails_with 'but should be' "${install[@]}" --key good.pub forged/$tarball
    (cd forged && sha256sum $tarball >SHA256SUMS)
    fails_with 'is not signed' "${install[@]}" --key good.pub forged/$tarball
    cp $tarball ${tarball/1.2.3/2.0.0}
    fails_with 'has no checksum' "${install[@]}" --key good.pub ${tarball/1.2.3/2.0.0}
    [ -z "$(find prefix ! -type d)" ]

    "${install[@]}" --key good.pub $tarball
    prints 'ironclad 1.2.3' prefix/bin/ironclad
    PATH=$PWD/tree/bin:$PATH prints 'comes first in PATH' "${install[@]}" --key good.pub $tarball
}

# build BINARY: writes this version, and the same binary as an older one, to dist/.
build() {
    export GNUPGHOME=$PWD/gnupg
    mkdir -m 700 gnupg
    trap 'gpgconf --kill gpg-agent' EXIT
    gpg --quiet --batch --passphrase '' --quick-generate-key 'Test Maintainer <test@ironclad.example>' ed25519 sign never
    create_key release

    local release=("$repo/deploy/release.sh" --quick --binary "$1" --output dist --url "$URL" --apt-key test@ironclad.example)
    "${release[@]}" --key release.key
    lintian --allow-root --fail-on error,warning dist/*/*.deb
    "${release[@]}" --key release.key --version $OLD_VERSION

    fails_with 'has a signed release' "${release[@]}" --key release.key
    create_key other
    fails_with 'was not signed with this key' "${release[@]}" --key other.key --version 0.0.2

    for name in pkg:cargo/aws-lc-sys@ pkg:golang/k8s.io/kubectl@v0.36. pkg:golang/helm.sh/helm/v4@ pkg:deb/debian/containerd@; do
        grep -q "$name" dist/$OLD_VERSION/*.cdx.json
    done
    grep -q 'Jason Evans' dist/$OLD_VERSION/*.notices.txt # the author of jemalloc, which a crate bundles
}

# prepare_host ORIGINAL ROOT
prepare_host() {
    cp -a "$1/." "$2"
    cp "$0" "$2/check.sh"
    : >"$2/etc/resolv.conf" # Debian's mirror is unreachable
    for section in 1-install-the-package 2-check-the-host 3-start-the-cluster 4-run-an-application; do
        commands install $section
    done >"$2/first-steps.sh"
    commands install install-with-apt >"$2/apt.sh"
}

debian_package() {
    cd /
    prints 'Hello from Ironclad' sh -ex first-steps.sh
    local version
    version=$(dpkg-query -W -f '${Version}' ironclad)

    prints 'Client Version: v1.37.' kubectl version --client
    prints Running env PATH=/nonexistent /usr/bin/ironclad kubectl get pods -n hello
    prints 'Lifetime of the token' zcat /usr/share/man/man1/ironclad-token-create.1.gz
    ls /usr/share/{bash-completion/completions/ironclad,zsh/vendor-completions/_ironclad,ironclad/proto/apiserver/objects.proto}
    ironclad kubectl wait --for create gatewayclass/ironclad
    ironclad kubectl wait --for create crd/helmcharts.helm.cattle.io
    prints v4. /usr/libexec/ironclad/helm version --short

    # The script of an old release downgrades only when it is asked to.
    curl -fsSo old.sh $URL/$OLD_VERSION/install.sh
    fails_with 'pass --version' sh old.sh
    sh install.sh --version $OLD_VERSION
    prints $OLD_VERSION dpkg-query -W ironclad
    ironclad upgrade
    prints 'Hello from Ironclad' curl -fsS http://127.0.0.1:30080

    # The repository has both versions.
    DEBIAN_FRONTEND=noninteractive sh -ex apt.sh
    prints "$version" dpkg-query -W ironclad
    prints $OLD_VERSION apt-cache madison ironclad

    apt-get remove -y -qq ironclad
    [ ! -L /usr/bin/kubectl ]
    fails_with '' curl -sS -m 3 http://127.0.0.1:30080

    # The kubectl of another package survives both the installation and the removal.
    install <(printf '#!/bin/sh\necho another kubectl\n') /usr/bin/kubectl
    apt-get install -y -qq ironclad
    apt-get purge -y -qq ironclad
    prints 'another kubectl' kubectl

    sh install.sh --prefix /opt/tarball
    prints 'Client Version: v1.37.' env PATH=/nonexistent /opt/tarball/bin/ironclad kubectl version --client
}

serves_page() {
    eventually prints 'Hello from Ironclad' curl -fsS -m 3 http://localhost
    prints 'Hello from Ironclad' curl -fsSk https://localhost
}

# node_image DOCKER_HOST
node_image() {
    export DOCKER_HOST=$1
    # Debian 12 has only the older, separate Compose.
    docker compose version &>/dev/null ||
        docker() { if [ "$1" = compose ]; then docker-compose "${@:2}"; else command docker "$@"; fi; }

    local load start application nodes
    load=$(commands docker load-the-image) start=$(commands docker start-a-cluster)
    application=$(commands docker run-an-application) nodes=$(commands docker run-several-nodes)
    mkdir user && cd user
    trap 'for name in $(docker ps --all --quiet); do docker logs --tail 40 "$name"; done' EXIT

    eval "$load"
    # shellcheck disable=SC2153 # The commands of the page set VERSION.
    fails_with --cap-add docker run --rm "ironclad-node:$VERSION"
    eval "$start"
    eval "$application"
    serves_page

    # The published API works with the first kubeconfig throughout.
    docker cp ironclad:/usr/libexec/ironclad/kubectl .
    cp ironclad.kubeconfig first
    local node
    node=$(./kubectl --kubeconfig first get nodes -o name)

    docker restart ironclad
    docker exec ironclad kubeconfig >/dev/null
    serves_page

    # A new container has another hostname. It also gets another address, because a second one takes the old.
    docker rm --force ironclad
    docker run --detach --name other "ironclad-node:$VERSION" sleep infinity
    eval "$start"
    serves_page
    [ "$(./kubectl --kubeconfig first get nodes -o name)" = "$node" ]
    eventually prints listening ./kubectl --kubeconfig first logs -n hello deployment/hello
    docker rm --force --volumes ironclad other

    eval "$nodes"
    eventually ./kubectl wait --for=condition=Ready node/control1 node/worker1 node/worker2
    eval "${application//exec ironclad/exec control1}"
    serves_page
    docker compose down --volumes
}

"$@"
