name: Scheduled

on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  shards:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Kubernetes needs cgroup v1, and the runners have v2.
      - id: list
        run: .ci/long --list | grep -v '^kubernetes' | jq -Rnr '"names=\([inputs])"' >>"$GITHUB_OUTPUT"

  long:
    needs: shards
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.shards.outputs.names) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The tests build released binaries from the history.
          fetch-depth: 0
      - run: .ci/hosted bash -c ".ci/install && .ci/long --full $SHARD"
        env:
          SHARD: ${{ matrix.shard }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/hosted .ci/advisories

  rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # The first is `rust-version` of Cargo.toml.
        toolchain: ["1.100", stable]
    env:
      RUSTUP_TOOLCHAIN: ${{ matrix.toolchain }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install --profile minimal --no-self-update "$RUSTUP_TOOLCHAIN"
      - run: cargo test --locked
      - run: cargo test --locked --test sim
