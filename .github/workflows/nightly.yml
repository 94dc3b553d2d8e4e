name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  check:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run --all
          - make sim
          - make chaos MINUTES=60
          - make damage
          - make scale-test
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
      - run: ${{ matrix.command }}
