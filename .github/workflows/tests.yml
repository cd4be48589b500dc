# The conformance jobs are missing here, because their data is not published.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: make test

  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      IKADA_NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@v3
      - run: make lint

  system:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      IKADA_NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@v3
      # These suites need root, which uses the runner's own toolchains.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ci-queue FULL=1 NO_CONFORMANCE=1
