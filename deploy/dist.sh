#!/usr/bin/env bash
# Builds the release files: a tarball, a Debian package, install.sh and SHA256SUMS.
#
# --profile NAME    Build with this Cargo profile (default release)
# --target TRIPLE   Cross-compile, for example for aarch64-unknown-linux-gnu (docs/operations/build.md)
# --binary FILE     Package this prebuilt binary instead of building one
# --output DIR      Write the files here (default target/dist)
set -euo pipefail
umask 022
repo=$(realpath "$(dirname "$0")/..")
target_dir=${CARGO_TARGET_DIR:-$repo/target}

fail() { echo "dist: $*" >&2; exit 1; }
usage() { echo "usage: deploy/dist.sh [--profile NAME] [--target TRIPLE] [--binary FILE] [--output DIR]" >&2; exit 2; }

profile=release target='' binary='' output=$target_dir/dist
while [ $# -gt 0 ]; do
  [ $# -ge 2 ] || usage
  case $1 in
    --profile) profile=$2 ;;
    --target) target=$2 ;;
    --binary) binary=$2 ;;
    --output) output=$2 ;;
    *) usage ;;
  esac
  shift 2
done

for tool in dpkg-deb readelf; do
  command -v $tool >/dev/null || fail "$tool is missing. Install the packages dpkg and binutils."
done

if [ -z "$binary" ]; then
  (cd "$repo" && cargo build --locked --profile "$profile" ${target:+--target "$target"} --bin ironclad)
  [ "$profile" != dev ] || profile=debug
  binary=$target_dir/$target/$profile/ironclad
fi

case $(LC_ALL=C readelf --file-header "$binary" | sed -n 's/^ *Machine: *//p') in
  *X86-64) arch=amd64 machine=x86_64 ;;
  AArch64) arch=arm64 machine=aarch64 ;;
  *) fail "$binary is not an x86-64 or arm64 binary." ;;
esac
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$repo/Cargo.toml")

# Archives get the time of the last commit, so that the same binary gives the same checksums.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repo" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$output"

# The tarball.
name=ironclad-$version-linux-$arch
mkdir "$work/$name"
strip=$machine-linux-gnu-strip
[ "$machine" != "$(uname -m)" ] || strip=strip
$strip -o "$work/$name/ironclad" "$binary"
chmod 755 "$work/$name/ironclad"
cp -r --no-preserve=mode "$repo"/{LICENSE,README.md,CHANGELOG.md,docs,deploy/monitoring} "$work/$name/"
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
  gzip -n >"$output/$name.tar.gz"

# The Debian package. It needs the newest glibc whose symbols the binary uses.
root=$work/deb
doc=$root/usr/share/doc/ironclad
install -D "$work/$name/ironclad" "$root/usr/bin/ironclad"
mkdir -p "$doc" "$root/DEBIAN"
cp -r "$work/$name"/docs/* "$work/$name"/{CHANGELOG.md,monitoring} "$doc/"
cp "$work/$name/LICENSE" "$doc/copyright"
install "$repo"/deploy/debian/{postinst,prerm} "$root/DEBIAN/"

glibc=$(readelf --version-info "$binary" | grep -o 'GLIBC_[0-9][0-9.]*' | cut -d_ -f2 | sort -V | tail -1)
sed -e "s/@VERSION@/$version/; s/@ARCH@/$arch/; s/@GLIBC@/$glibc/; s/@SIZE@/$(du -sk --apparent-size "$root/usr" | cut -f1)/" \
  "$repo/deploy/debian/control" >"$root/DEBIAN/control"
(cd "$root" && find usr -type f | LC_ALL=C sort | xargs md5sum >DEBIAN/md5sums)
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$output/ironclad_${version}_$arch.deb" >/dev/null

# The checksums also cover this version's files for other architectures.
install "$repo/deploy/install.sh" "$output/"
cd "$output"
sha256sum "ironclad-$version"-linux-*.tar.gz "ironclad_$version"_*.deb install.sh >SHA256SUMS
echo "Wrote to $PWD:"
cut -c67- SHA256SUMS | sed 's/^/  /'
echo "  SHA256SUMS"
