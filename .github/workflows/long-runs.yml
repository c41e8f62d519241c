name: long runs

on:
  workflow_dispatch:
  schedule:
    - cron: "41 2 * * 6"

permissions:
  contents: read

env:
  PIP_DISABLE_PIP_VERSION_CHECK: "1"
  ZKCOORD_REQUIRE_REAL: "1"

jobs:
  # The names come from the code, so a new long run is scheduled as soon as it exists.
  names:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m pip install --editable '.[dev]'
      - id: list
        run: |
          names="$(python -m tests.tools.full --list)"
          echo "names=$names" >>"$GITHUB_OUTPUT"

  # Each has a machine of its own, since many of them measure time. The log has the seed that repeats a failure.
  run:
    needs: names
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      max-parallel: 8
      matrix:
        name: ${{ fromJSON(needs.names.outputs.names) }}
        exclude:
          - name: zookeepers
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the run `releases` installs earlier commits
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m venv .venv && echo "$PWD/.venv/bin" >>"$GITHUB_PATH"
      - run: scripts/test --version # sets everything up
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends mariadb-server pgbouncer
      - if: matrix.name == 'uvloop'
        run: python -m pip install uvloop
      - if: matrix.name == 'refusals'
        run: |
          sudo DEBIAN_FRONTEND=noninteractive apt-get install -y krb5-kdc krb5-admin-server krb5-user libkrb5-dev
          python -m pip install pykerberos
      - if: matrix.name == 'task-queues'
        run: sudo apt-get install -y --no-install-recommends rabbitmq-server
      - if: matrix.name == 'windows'
        run: sudo apt-get install -y --no-install-recommends wine wine64
      - if: matrix.name == 'stores' || matrix.name == 'mysql' || matrix.name == 'network'
        run: |
          sudo apt-get install -y --no-install-recommends libmariadb-dev pkg-config
          python -m pip install aiomysql mysqlclient psycopg2-binary psycogreen
      - if: matrix.name == 'windows' || matrix.name == 'mysql'
        uses: mamba-org/setup-micromamba@v3
      - if: matrix.name == 'network'
        run: |
          sudo apt-get install -y --no-install-recommends iproute2 nftables
          sudo env "PATH=$PATH" ZKCOORD_REQUIRE_REAL=1 python -m tests.tools.full network
      - if: matrix.name == 'debian'
        run: |
          sudo apt-get install -y --no-install-recommends debootstrap debian-archive-keyring
          sudo env "PATH=$PATH" python -m tests.tools.full debian
      - if: matrix.name == 'hosts' # the profiler runs in a network namespace
        run: sudo env "PATH=$PATH" ZKCOORD_REQUIRE_REAL=1 python -m tests.tools.full hosts
      - if: matrix.name != 'network' && matrix.name != 'debian' && matrix.name != 'hosts'
        run: python -m tests.tools.full "$NAME"
        env:
          NAME: ${{ matrix.name }}

  # It takes a newer ZooKeeper from Debian's mirror, which Ubuntu does not know.
  zookeepers:
    runs-on: ubuntu-24.04
    container: python:3.15-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - run: python -m venv .venv
      - run: scripts/test --version # sets everything up
      - run: .venv/bin/python -m tests.tools.full zookeepers

  # No test may depend on the tests before it. The log has the seed that repeats an order.
  shuffled:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        round: [1, 2, 3]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m venv .venv
      - run: scripts/test shuffled

  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m venv .venv
      - run: scripts/test --version # sets everything up
      - run: .venv/bin/python -m tests.tools.mutants
      - run: .venv/bin/python -m tests.tools.mutants.unguarded
        if: ${{ !cancelled() }}
