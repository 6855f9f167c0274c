name: Release

# A tag such as v0.4.0 makes a draft of a release. A start by hand only builds the packages.
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # The glibc of this image limits the systems on which the packages run.
    container:
      image: rust:1.95-bookworm
      options: --init
    defaults:
      run:
        shell: bash
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag names the version
        if: github.ref_type == 'tag'
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Toolchains
        run: |
          rustup component add llvm-tools
          apt-get update -qq
          apt-get install -y -qq python3-venv
      - name: Build and try the packages
        run: cargo x dist
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - name: Pack the TypeScript package
        run: |
          (cd typescript && npm ci --ignore-scripts && npm pack --pack-destination ../target/packages)
          cd target/packages
          sha256sum atoll-client-*.tgz >>SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Atoll ${GITHUB_REF_NAME#v}" --notes "" ./*
