name: Release

# A tag such as v0.6.0 makes a draft of a release. A start by hand only builds the packages.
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
      image: rust:1.100-bookworm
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
      - name: The version has notes
        if: github.ref_type == 'tag'
        run: packaging/notes "${GITHUB_REF_NAME#v}"
      - name: Toolchains
        run: |
          rustup component add llvm-tools
          apt-get update -qq
          apt-get install -y -qq python3-venv
      - name: Build and try the packages
        run: cargo x dist
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - name: Pack the TypeScript package
        run: |
          (cd typescript && npm ci --ignore-scripts && npm pack --pack-destination ../target/packages)
          cd target/packages
          sha256sum atoll-client-*.tgz >>SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  # buildah and the check need namespaces, which the container of the job above does not allow.
  image:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: target/packages
      - name: Build and try the image
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq buildah python3-yaml
          tar -xzf target/packages/atoll-*.tar.gz -C target
          sudo /usr/bin/python3 packaging/image.py target/atoll-*/atoll target/image
          sudo /usr/bin/python3 packaging/check_image.py target/image/atoll-*.tar
      - uses: actions/upload-artifact@v7
        with:
          name: image
          path: target/image
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: [build, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: target/packages
          merge-multiple: true
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          version=${GITHUB_REF_NAME#v}
          packaging/notes "$version" >target/notes.md
          cd target/packages
          sha256sum --check SHA256SUMS
          sha256sum atoll-*-image-*.tar >>SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Atoll $version" --notes-file ../notes.md ./*
