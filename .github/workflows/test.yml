name: test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

env: # The weekly run takes the newest allowed versions instead of the pins.
  UNPINNED: ${{ github.event_name == 'schedule' && '1' || '0' }}

permissions:
  contents: read

jobs:
  make:
    name: ${{ matrix.target }}
    runs-on: ubuntu-latest
    container: # Debian 12, as root, so that each target installs its server
      image: ${{ matrix.image || 'python:3.14-bookworm' }}
      options: --init # reaps the processes that tests kill
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - test-all BROKER=core
          - test-all BROKER=postgres
          - test-all BROKER=mysql
          - test-all BROKER=kafka
          - test-all BROKER=rabbit
          - test-all BROKER=redis
          - test-all BROKER=nats
          - test-all BROKER=mixed
          - browser
        include:
          - target: programs
            image: python:3.15-bookworm
          - target: test
            image: python:3.15-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases come from the history
      - uses: actions/setup-go@v5 # for the NATS server
        if: endsWith(matrix.target, '=nats') || endsWith(matrix.target, '=mixed') || matrix.target == 'programs'
        with:
          go-version: "1.27"
          cache: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" # it belongs to another user than root
      - run: make ${{ matrix.target }}

  weekly: # what is too dear for each change, and the releases that our upper bounds keep from users
    name: ${{ matrix.target }}
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --init
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target: [matrix, uncapped]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          cache: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.target }}
