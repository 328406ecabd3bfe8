name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Every Sunday, with `--all`, whose long tier includes torture.
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:
    inputs:
      all:
        description: Also run the long tier and the other checks for a release
        type: boolean

permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          # The tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends iproute2 prometheus python3-venv valgrind
          version="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      # Root loses its rights to other users' files under `unshare -r`, and must still reach the programs there.
      - name: Open the home directory
        run: chmod o+x "$HOME"
      # Some tests mount small file systems, which needs root.
      - name: Run the checks
        run: sudo env "PATH=$PATH" "HOME=$HOME" bash .ci/run ${{ (inputs.all || github.event_name == 'schedule') && '--all' || '' }}

  # Users do not get our lock file, and some of our code rests on the internals of h2, hyper and Tokio.
  newest-dependencies:
    if: github.event_name == 'schedule' || inputs.all
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Update the toolchain and the dependencies
        run: |
          rustup update stable
          rustup default stable
          cargo update
      - name: Open the home directory
        run: chmod o+x "$HOME"
      # Without the variable CI, the tests that need Python's packages or an earlier release are skipped.
      - name: Run the tests
        run: sudo env -u CI "PATH=$PATH" "HOME=$HOME" cargo test --no-fail-fast
      - name: Run the tests of procedures, loads and releases
        run: sudo env -u CI "PATH=$PATH" "HOME=$HOME" cargo test --no-fail-fast --test procedures --test loads --test released
