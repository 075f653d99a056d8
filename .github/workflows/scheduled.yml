name: Scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/test.yml
    with:
      tier: --full

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          source deploy/packages.sh
          install_missing "${BUILD_PACKAGES[@]}" just
          cargo install --locked cargo-fuzz@0.13.1
      - name: Fuzz each target for two minutes
        run: |
          status=0
          for file in fuzz/fuzz_targets/*.rs; do
            just fuzz "$(basename "$file" .rs)" 120 || status=1
          done
          exit "$status"
      - name: Keep the inputs that failed
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-artifacts
          path: fuzz/artifacts

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the dependencies against the RustSec database
        run: |
          source deploy/packages.sh
          install_missing "${FETCH_PACKAGES[@]}"
          fetch_tool deny
          "$CACHE_DIR/ironclad-deny/bin/cargo-deny" --locked check advisories
