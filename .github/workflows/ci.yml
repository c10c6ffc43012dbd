name: CI

on:
  push:
    branches: [main]
  pull_request:
  # These two also run `.ci/slow`.
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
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
          # The upgrade tests build earlier commits.
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      # The checkout belongs to the runner's user.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run

  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      # The whole suite would exceed the six hours that a job may take.
      matrix:
        steps:
          - advisories sim repeats sites
          - chaos chaos-postgres keys replicas-postgresql replicas-redis
          - tolerated tolerated-postgres load restart soak
          - upgrade upgrade-chaos install etcd-clients fuzz guides
          - systemd ansible units rpm nfs kernel
          - units-trixie nfs-lvm
          - kubernetes rabbitmq
    container:
      image: rust:1-bookworm
      options: --privileged --init
      volumes:
        - /dev:/dev
        - /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run --install
      - run: .ci/slow ${{ matrix.steps }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: slow-${{ strategy.job-index }}
          path: target/slow
