# Runs deploy/test.sh on a bare Debian, so that a tool of the runner's image cannot hide a missing installation step.
name: Test

on:
  workflow_call:
    inputs:
      tier:
        description: The option of deploy/test.sh that selects a tier other than the gate
        type: string
        default: ""

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.tier == '--full' && 300 || 90 }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The upgrade test builds an earlier release.
          fetch-depth: 0
      - name: Install Rust
        run: |
          source deploy/packages.sh
          rustup toolchain install "$(minimum_rust)" --profile minimal --component clippy,rustfmt
          rustup default "$(minimum_rust)"
      - name: Run the tests
        env:
          TIER: ${{ inputs.tier }}
        run: sudo integration-tests/fresh-machine.sh --online /mnt/debian env CI=true deploy/test.sh ${TIER:+"$TIER"}
