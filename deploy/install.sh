#!/bin/sh
# Installs a release of Ironclad, after verifying its signature. Starts nothing.
set -eu

# deploy/release.sh fills these in. The key is the body of release.pub.
release_url=
release_version=
release_key=

usage() {
    cat >&2 <<USAGE
usage: install.sh [--version X.Y.Z] [--url URL] [--key FILE] [--prefix DIR]
       install.sh [--key FILE] [--prefix DIR] FILE|URL

  --version X.Y.Z  Install this release, even if a newer one is installed (default ${release_version:-none})
  --url URL        Download from this mirror (default ${release_url:-none})
  --key FILE       Trust this public key instead of the one in this script
  --prefix DIR     Install the tarball here (default: the Debian package, or /usr/local on a host without apt)
  FILE|URL         Install this .deb or .tar.gz. SHA256SUMS and SHA256SUMS.sig must be beside it.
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

# Prints the address of the release's file for this host.
locate_file() {
    version=${version:-$release_version} url=${url:-$release_url}
    if [ -z "$version" ] || [ -z "$url" ]; then
        fail "this copy of the script belongs to no release. Pass --url and --version, or a file."
    fi

    case $(uname -m) in
        x86_64) arch=amd64 ;;
        aarch64 | arm64) arch=arm64 ;;
        *) fail "there is no release for $(uname -m). Ironclad runs on amd64 and arm64." ;;
    esac

    if [ -z "$prefix" ] && command -v apt-get >/dev/null; then
        echo "${url%/}/$version/ironclad_${version}_$arch.deb"
    else
        echo "${url%/}/$version/ironclad-$version-linux-$arch.tar.gz"
    fi
}

# Downloads the file, and checks that the release key has signed its name and its checksum. SHA256SUMS.sig is a
# DER-encoded ECDSA P-256 signature over the SHA-256 of SHA256SUMS.
download() {
    command -v openssl >/dev/null || fail "cannot verify the signature. Install the package openssl first."
    if [ -z "$key" ]; then
        [ -n "$release_key" ] || fail "this copy of the script has no key. Pass --key."
        key=$work/release.pub
        printf '%s\n' '-----BEGIN PUBLIC KEY-----' "$release_key" '-----END PUBLIC KEY-----' | fold -w 64 >"$key"
    fi
    openssl pkey -pubin -in "$key" -noout 2>/dev/null || fail "cannot read a public key from $key. Pass the release's release.pub."

    directory=${location%"$name"}
    for file in SHA256SUMS SHA256SUMS.sig; do
        fetch "$directory$file" "$work/$file" ||
            fail "cannot get $directory$file, which must be beside $name. Nothing was installed. Check the version and the address."
    done
    openssl dgst -sha256 -verify "$key" -signature "$work/SHA256SUMS.sig" "$work/SHA256SUMS" >/dev/null ||
        fail "${directory}SHA256SUMS is not signed with the release key. Nothing was installed. Do not use these files."

    expected=$(awk -v name="$name" '$2 == name { print $1; exit }' "$work/SHA256SUMS")
    [ -n "$expected" ] || fail "${directory}SHA256SUMS has no checksum for $name. Nothing was installed."

    fetch "$source" "$work/$name" || fail "cannot get $source."
    actual=$(sha256sum <"$work/$name" | cut -d' ' -f1)
    [ "$actual" = "$expected" ] ||
        fail "the checksum of $name is $actual, but should be $expected. Nothing was installed. Download it again."
}

# warn_if_shadowed BINARY: another copy in PATH would make `ironclad upgrade` install that copy's version.
warn_if_shadowed() {
    found=$(command -v ironclad) || return 0
    [ "$(readlink -f "$found")" = "$(readlink -f "$1")" ] ||
        echo "install.sh: warning: 'ironclad' runs $found, which comes first in PATH. Run $1 by its full path." >&2
}

install_package() {
    [ -z "$prefix" ] || fail "--prefix applies only to the .tar.gz."
    command -v apt-get >/dev/null || fail "this host has no apt-get. Install the .tar.gz instead."
    [ "$(id -u)" -eq 0 ] || fail "installing a package requires root. Run this script with sudo."
    download

    # apt reads the file as an unprivileged user.
    chmod a+rX "$work" "$work/$name"
    apt-get update -qq || echo "install.sh: cannot update the package lists, using the old ones." >&2
    # An old copy of this script downgrades only if it is asked to.
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ${is_chosen:+--allow-downgrades} "$work/$name" ||
        fail "apt did not install $name. To go back to an earlier release, pass --version."
    warn_if_shadowed /usr/bin/ironclad
}

install_tarball() {
    prefix=${prefix:-/usr/local}
    { mkdir -p "$prefix/bin" && [ -w "$prefix/bin" ]; } ||
        fail "cannot write to $prefix/bin. Run this script with sudo, or pass --prefix."
    download

    # Unpack beside the destination. /tmp may be noexec, and a running binary can be replaced only by a rename.
    staged=$(mktemp -d "$prefix/bin/.ironclad.XXXXXX")
    tar -xzof "$work/$name" -C "$staged" --strip-components=1
    installed=$("$staged/bin/ironclad" --version) ||
        fail "the binary does not run on this host. It must be built for $(uname -m), and needs libnftnl and libmnl (from the package nftables)."

    rm -rf "$prefix/share/doc/ironclad" "$prefix/share/ironclad/proto" "$prefix/share/ironclad/gateway-api" \
        "$prefix/share/ironclad/snapshot-api" "$prefix"/share/man/man1/ironclad-*.1.gz
    (cd "$staged" && find . -type f) | while read -r file; do
        mkdir -p "$prefix/${file%/*}"
        mv -f "$staged/$file" "$prefix/$file"
    done
    command -v kubectl >/dev/null || [ -e "$prefix/bin/kubectl" ] || ln -sf ../libexec/ironclad/kubectl "$prefix/bin/kubectl"

    echo "Installed $installed as $prefix/bin/ironclad."
    echo "Run 'ironclad doctor' to check this host, then 'ironclad install' to start a cluster, or 'ironclad upgrade' to upgrade one."
    warn_if_shadowed "$prefix/bin/ironclad"
}

source='' version='' url='' key='' prefix='' staged=''
while [ $# -gt 0 ]; do
    case $1 in
        --version) [ -n "${2-}" ] || usage; version=$2; shift ;;
        --url) [ -n "${2-}" ] || usage; url=$2; shift ;;
        --key) [ -n "${2-}" ] || usage; key=$2; shift ;;
        --prefix) [ -n "${2-}" ] || usage; prefix=$2; shift ;;
        -*) usage ;;
        *) [ -z "$source" ] || usage; source=$1 ;;
    esac
    shift
done
[ -z "$source" ] || [ -z "$version$url" ] || usage
[ "$(uname -s)" = Linux ] || fail "Ironclad runs on Linux. Elsewhere, try its Docker image."

is_chosen=$source$version
[ -n "$source" ] || source=$(locate_file)
location=${source%%\?*}
name=${location##*/}

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work" ${staged:+"$staged"}' EXIT
trap 'exit 1' INT TERM

case $name in
    ironclad_*.deb) install_package ;;
    ironclad-[0-9]*.tar.gz) install_tarball ;;
    *) fail "$source is neither the .deb nor the .tar.gz of a release." ;;
esac
