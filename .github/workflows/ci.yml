name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    uses: ./.github/workflows/test.yml

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check all targets with the rust-version of Cargo.toml
        run: |
          source deploy/packages.sh
          install_missing "${BUILD_PACKAGES[@]}"
          rustup toolchain install "$(minimum_rust)" --profile minimal
          cargo "+$(minimum_rust)" check --workspace --all-targets --locked
