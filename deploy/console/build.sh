#!/usr/bin/env bash
# Bundles the terminal (xterm.js) and the YAML editor (CodeMirror) of the web console, for the next `cargo build` to
# embed. Prints the directory in which their packages are installed. Needs npm.
#
# To upgrade them, run `npm install --package-lock-only --save-exact PACKAGE@VERSION` in this directory.
set -euo pipefail
cd "$(dirname "$0")"
output=$(realpath ../../crates/tools/console/assets/vendor)
packages=${XDG_CACHE_HOME:-$HOME/.cache}/ironclad-console-$(cat package*.json terminal.js editor.js build.sh | sha256sum | cut -c1-12)

if [ ! -d "$packages" ]; then
  command -v npm >/dev/null || { echo "error: the console's terminal and editor need npm. Install Node.js." >&2 && exit 1; }
  mkdir -p "$(dirname "$packages")"
  work=$(mktemp -d "$packages.XXX")
  trap 'rm -rf "$work"' EXIT

  cp package*.json terminal.js editor.js "$work/"
  (cd "$work" && npm ci --ignore-scripts --no-audit --no-fund --silent &&
    node_modules/.bin/esbuild terminal.js editor.js --bundle --minify --format=esm --outdir=dist --log-level=warning) >&2
  mv -T "$work" "$packages"
fi

# Cargo rebuilds the console whenever one of these files is written.
for file in "$packages"/dist/*; do
  cmp -s "$file" "$output/${file##*/}" || cp "$file" "$output/"
done
echo "$packages"
