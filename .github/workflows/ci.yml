name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The binaries of the releases never change, so they are cached.
  ATOLL_TEST_RELEASES: /tmp/atoll-releases

jobs:
  test:
    # A push or a pull request runs the gates. The schedule, or a start by hand, runs the soak.
    name: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) && 'gates' || 'soak' }}
    runs-on: ubuntu-24.04
    container:
      # The oldest Rust that Cargo.toml allows. A newer clippy would add lints without a change here.
      image: rust:1.100-bookworm
      # The tests of full disks mount small file systems. The nodes keep their data in /dev/shm.
      options: --privileged --init --tmpfs /dev/shm:exec,size=8g
    defaults:
      run:
        shell: bash
    timeout-minutes: 180
    env:
      IS_GATE: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The releases are built from the history, and their API is read from it.
          fetch-depth: 0
          persist-credentials: false
      - name: Toolchains
        run: |
          git config --global --add safe.directory '*'
          rustup component add clippy llvm-tools rustfmt
          apt-get update -qq
          apt-get install -y -qq python3-venv default-jre-headless
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/cache@v5
        with:
          path: ${{ env.ATOLL_TEST_RELEASES }}/atoll-*
          key: releases-${{ env.IS_GATE }}-${{ hashFiles('xtask/src/releases.rs') }}
      - name: Gates
        if: env.IS_GATE == 'true'
        run: .ci/run
      - name: Soak
        if: env.IS_GATE == 'false'
        run: |
          source .ci/install
          export CARGO_INCREMENTAL=0 CARGO_PROFILE_TEST_CODEGEN_UNITS=1
          cargo x soak --minutes 60
      - name: Security advisories
        if: ${{ !cancelled() && env.IS_GATE == 'false' }}
        run: |
          source .ci/install
          cargo-deny check advisories
          cargo-deny --manifest-path python/Cargo.toml check --config deny.toml advisories
