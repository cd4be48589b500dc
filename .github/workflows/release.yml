# docs/contribute/release.md says what to do before and after this.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  advisories:
    uses: ./.github/workflows/advisories.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: make release-check
      # It downloads Envoy's own release, and fails unless that has the checksum in packaging/envoy.sha256.
      # As root, the target installs the system packages that it lacks.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make release
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  # This job compiles nothing, so no dependency's build script runs beside the key.
  publish:
    needs: [tests, advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - run: make sign
        env:
          IKADA_SIGNING_KEY: ${{ secrets.IKADA_SIGNING_KEY }}
      - run: make publish
        env:
          GH_TOKEN: ${{ github.token }}
