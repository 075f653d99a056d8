#!/bin/sh
# Installs a release of Ironclad from a file or URL, after verifying its checksum. Starts nothing.
set -eu

usage() {
    cat >&2 <<USAGE
usage: install.sh [--sha256 HEX] [--prefix DIR] FILE|URL

  FILE|URL       The .deb or .tar.gz of a release
  --sha256 HEX   The expected checksum (default: from the SHA256SUMS beside FILE or URL)
  --prefix DIR   Install a tarball's binary into DIR/bin (default /usr/local)
USAGE
    exit 2
}
fail() { echo "install.sh: $*" >&2; exit 1; }

# fetch FILE|URL DESTINATION
fetch() {
    case $1 in
        http://* | https://*)
            if command -v curl >/dev/null; then
                curl --fail --silent --show-error --location --retry 3 --output "$2" "$1"
            elif command -v wget >/dev/null; then
                wget --no-verbose --output-document "$2" "$1"
            else
                fail "cannot download $1: install curl or wget first."
            fi ;;
        *) cp -- "$1" "$2" ;;
    esac
}

verify() {
    if [ -z "$expected" ]; then
        sums=${location%"$name"}SHA256SUMS
        fetch "$sums" "$work/SHA256SUMS" || fail "cannot get $sums. Put it there, or pass --sha256."
        expected=$(awk -v name="$name" '$2 == name || $2 == "*" name { print $1; exit }' "$work/SHA256SUMS")
        [ -n "$expected" ] || fail "$sums has no checksum for $name. Pass --sha256."
    fi

    actual=$(sha256sum <"$work/$name" | cut -d' ' -f1)
    [ "$actual" = "$(echo "$expected" | tr A-F a-f)" ] ||
        fail "the checksum of $name is $actual, but should be $expected. Nothing was installed. Download it again."
}

install_package() {
    command -v apt-get >/dev/null || fail "this host has no apt-get. Install the .tar.gz instead."
    [ "$(id -u)" -eq 0 ] || fail "installing a package requires root. Run this script with sudo."

    # apt reads the file as an unprivileged user.
    chmod a+rX "$work" "$work/$name"
    apt-get update -qq || echo "install.sh: cannot update the package lists, using the old ones." >&2
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$work/$name"
}

install_tarball() {
    { mkdir -p "$prefix/bin" && [ -w "$prefix/bin" ]; } ||
        fail "cannot write to $prefix/bin. Run this script with sudo, or pass --prefix."

    # Stage the binary beside its destination. /tmp may be noexec, and a running binary can be
    # replaced only by a rename.
    staged=$prefix/bin/.ironclad.new
    tar -xzOf "$work/$name" --wildcards '*/ironclad' >"$staged" || fail "$name contains no ironclad binary."
    chmod 755 "$staged"
    version=$("$staged" --version) ||
        fail "the binary does not run on this host. It must be built for $(uname -m), and needs libnftnl and libmnl (from the package nftables)."
    mv -f "$staged" "$prefix/bin/ironclad"

    echo "Installed $version as $prefix/bin/ironclad."
    echo "Run 'ironclad doctor' to check this host, then 'ironclad install' to start a cluster, or 'ironclad upgrade' to upgrade one."
}

source='' expected='' prefix=/usr/local staged=''
while [ $# -gt 0 ]; do
    case $1 in
        --sha256) [ -n "${2-}" ] || usage; expected=$2; shift ;;
        --prefix) [ -n "${2-}" ] || usage; prefix=$2; shift ;;
        -*) usage ;;
        *) [ -z "$source" ] || usage; source=$1 ;;
    esac
    shift
done
[ -n "$source" ] || usage

location=${source%%\?*}
name=${location##*/}
case $name in
    *.deb) action=install_package ;;
    *.tar.gz) action=install_tarball ;;
    *) fail "$source is neither a .deb nor a .tar.gz." ;;
esac

work=$(mktemp -d)
trap 'rm -rf "$work" ${staged:+"$staged"}' EXIT
trap 'exit 1' INT TERM

fetch "$source" "$work/$name" || fail "cannot get $source."
verify
$action
