# Test commands run without CI=true. With it, the suite requires third-party test vectors that cannot be
# distributed in this repository (see tests/support/prerequisites.py).
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  PYTHON: python
  WITH_UV: "1"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make check
      - run: make site

  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # With Python's own pip, as after a fresh clone.
      - run: env -u CI make WITH_UV= test

  integration:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: env -u CI make venv test PYTEST_ARGS="--no-thorough tests/integration/in_process tests/documentation tests/property tests/simulation/unit tests/simulation/short_programs tests/simulation/test_sim_mutants.py"
      - run: make source-seeds

  frameworks:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: env -u CI make venv test PYTEST_ARGS="--no-thorough tests/frameworks/adapters tests/frameworks/graphs tests/frameworks/tools"

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    name: nightly (${{ matrix.name }})
    runs-on: ubuntu-24.04
    # The Makefile installs Debian's servers. Some tests mount file systems and create network namespaces.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --shm-size 2g
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: test-all
            command: env -u CI REQUIRE_SERVERS=1 make test-all
          - name: test-frameworks
            command: env -u CI REQUIRE_SERVERS=1 make debian test-frameworks
          - name: test-streams
            command: env -u CI REQUIRE_SERVERS=1 make test-streams
          - name: test-generators
            command: env -u CI REQUIRE_SERVERS=1 make test-generators
          - name: new-seeds
            command: make new-seeds NEW_SEEDS_SECONDS=1800
          - name: histories
            command: make debian chaos CHAOS_ARGS="--histories all"
          - name: compat
            command: make debian compat
    steps:
      - uses: actions/checkout@v7
      - name: Let root use the runner's checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, which provides the S3 server
        if: matrix.name == 'test-all'
        uses: mamba-org/setup-micromamba@v2
      - name: Install Go, which builds the checker of histories and a generated client
        if: matrix.name == 'histories' || matrix.name == 'test-all' || matrix.name == 'test-generators'
        uses: actions/setup-go@v6
        with:
          go-version-file: simulations/processes/chaos/histories/checker/go.mod
          cache: false
      - name: Install Node.js, which runs the chat clients
        uses: actions/setup-node@v6
        with:
          node-version: 26
      - name: Install Java, which runs Kafka and OpenAPI Generator
        uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - run: ${{ matrix.command }}
