# The jobs only call the project's own targets and checks, so that each can be repeated on a developer's host.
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

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  quick:
    name: make ${{ matrix.target }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: check, python: "3.14"}
          - {target: check-platforms, python: "3.14"}
          - {target: test, python: "3.11"}
          - {target: test, python: "3.14"}
          - {target: test, python: "3.15"}
          - {target: demo, python: "3.15"}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: requirements-dev.lock
      - run: make ${{ matrix.target }}

  platforms:
    name: the commands on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install .
      - run: python -P tests/platforms/commands.py

  servers:
    name: ${{ matrix.part }}, with real servers
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # A change gets the core of the slow tests. The nightly run, and one that is started by hand, has all parts.
        part: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["core"]'
          || '["combinations", "docs", "integration", "node", "plugins", "scenarios", "rest"]') }}
    container:
      image: debian:12
      options: --privileged --init # the scenarios create network namespaces and mount small disks
    steps:
      - name: Install what the next two actions need
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends git ca-certificates bzip2
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/packages
      - run: make servers servers-npm
      # Tests that read the files of apache/parquet-testing are skipped, and named with that reason.
      - if: matrix.part == 'core'
        run: make test-core
      - if: matrix.part != 'core'
        run: make test-all PART=${{ matrix.part }} FORK=

  nightly:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: sim}
          - {target: chaos, servers: true}
          - {target: upgrade-test, servers: true}
          - {target: audit}
    container:
      image: debian:12
      options: --privileged --init
    steps:
      - name: Install what the next two actions need
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends git ca-certificates bzip2
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # upgrade-test builds the previous release from its tag
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Let git read a checkout that belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/packages --build-only
      - if: matrix.servers
        run: .ci/packages && make servers servers-npm
      - run: make ${{ matrix.target }}
