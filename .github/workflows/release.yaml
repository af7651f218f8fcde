# Builds a tag with scripts/release, and publishes the binaries, packages, image and chart.
# docs/development/release.md has the steps before the tag.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # Debian 12, whose glibc the binaries require.
      image: rust:1.100-bookworm
      # The training of the profile mounts loop devices and runs sandboxes.
      options: --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Build
        run: |
          git config --global --add safe.directory "$PWD"
          mkdir -p target/artifacts
          scripts/release target/artifacts arm64
      - uses: actions/upload-artifact@v4
        with:
          name: artifacts
          path: target/artifacts
          if-no-files-found: error

  client:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-22.04, system: x86_64-linux }
          - { runner: macos-14, system: aarch64-macos }
          - { runner: windows-2022, system: x86_64-windows, extension: .exe }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.100"
      EXTENSION: ${{ matrix.extension }}
      SYSTEM: ${{ matrix.system }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Test
        run: cargo test --locked -p client
      - name: Build
        run: |
          cargo build --locked --release -p ringforge --no-default-features
          "target/release/ringforge$EXTENSION" --version
          mkdir -p target/artifacts
          cp "target/release/ringforge$EXTENSION" "target/artifacts/ringforge-client-${GITHUB_REF_NAME#v}-$SYSTEM$EXTENSION"
      - uses: actions/upload-artifact@v4
        with:
          name: client-${{ matrix.system }}
          path: target/artifacts
          if-no-files-found: error

  publish:
    needs: [build, client]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      REGISTRY: ghcr.io
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: artifacts
          path: target/artifacts
      - name: Publish the image and the chart
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<<"$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<<"$GH_TOKEN"
          scripts/publish target/artifacts "$REGISTRY/${GITHUB_REPOSITORY_OWNER,,}"
      - uses: actions/download-artifact@v4
        with:
          pattern: client-*
          merge-multiple: true
          path: target/artifacts
      - name: Publish the files
        run: |
          (cd target/artifacts && sha256sum ringforge-client-* >>SHA256SUMS)
          changes=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/changes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag \
            --notes "Read [the changes]($changes) before you upgrade." target/artifacts/*
