# This workflow passes actionlint, but has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: make check (${{ matrix.os }}, Python ${{ matrix.python }})
    # This installs the newest releases, so it can fail without a change of ours.
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The compatibility tests run released code from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make setup
      # With CI set, pytest runs every test and requires every optional program.
      - run: env -u CI make check

  windows:
    name: Windows (Python ${{ matrix.python }})
    # This installs the newest releases too.
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: windows-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    env:
      BATCHQ__TEST_POOL: redis://127.0.0.1:6379/0
    steps:
      # This is the default of Git for Windows.
      - run: git config --global core.symlinks false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install . -r tests/windows/requirements.txt
      - uses: Vampire/setup-wsl@v5
        with:
          distribution: Ubuntu-24.04
          additional-packages: ca-certificates python3-venv redis-server
      - name: Start Redis and a pool in WSL
        shell: wsl-bash {0}
        run: |
          # This Ubuntu's own Python is too old.
          python3 -m venv /opt/uv
          /opt/uv/bin/pip install -q uv
          /opt/uv/bin/uv venv --python 3.14 /opt/pool
          /opt/uv/bin/uv pip install -q --python /opt/pool .
          redis-server --bind 127.0.0.1 --appendonly yes --dir /var/tmp --daemonize yes
          cd tests/windows
          BATCHQ_URL=redis://127.0.0.1:6379/0 setsid -f /opt/pool/bin/batchq start -n 1 remote_tasks:app >/var/tmp/pool.log 2>&1
      - run: python -m pytest -c tests/windows/pytest.ini --rootdir . tests/windows
      - run: python -m pytest -c tests/windows/pytest.ini --rootdir . --noconftest "@tests/windows/portable.txt"

  script:
    name: ${{ matrix.script }}
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      matrix:
        script:
          - ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '.ci/matrix' || '.ci/run' }}
    container:
      image: python:3.14-bookworm
      # The tests of a pool as PID 1 create namespaces, and other tests need orphans to be reaped.
      options: --init --cap-add SYS_ADMIN --security-opt apparmor=unconfined --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory '*'
      # orjson has no wheel for the newest Python, and Debian's Rust is too old to build it.
      - if: matrix.script == '.ci/matrix'
        uses: dtolnay/rust-toolchain@stable
      - run: ${{ matrix.script }}
        env:
          CONTAINER_ENGINE: none  # This job is itself in a container. The next job runs that step.
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: logs
          path: build

  containers:
    name: .ci/matrix containers (Docker)
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    env:
      CONTAINER_ENGINE: docker
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/matrix containers
