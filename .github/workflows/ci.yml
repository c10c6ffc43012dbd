name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # .ci/run installs Debian's packages as root. The tests create namespaces, mounts and loop devices, and need an
    # init process that reaps orphans. rust-toolchain.toml selects the compiler.
    container:
      image: rust:1-bookworm
      options: --privileged --init
      volumes:
        - /dev:/dev
        # Keeps the tests' files off overlayfs.
        - /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      # The checkout belongs to the runner's user.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - run: .ci/run
