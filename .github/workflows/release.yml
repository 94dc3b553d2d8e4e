name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  build:
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      # The checks create namespaces, mounts and containers.
      options: --privileged --init
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade check builds earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: scripts/release.sh "$GITHUB_REF_NAME"
        env:
          # A container's file system cannot hold overlay mounts.
          STORAGE_DRIVER: vfs
      - uses: actions/upload-artifact@v4
        with:
          name: flaredb-${{ github.ref_name }}
          path: target/artifacts/
          if-no-files-found: error
