name: Tools
description: Installs what the make targets expect. rustup follows rust-toolchain.toml by itself.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v7
      with:
        node-version: "26"
    - shell: bash
      run: |
        sudo add-apt-repository --yes ppa:ubuntu-toolchain-r/test
        sudo apt-get install --yes gcc-16
        sudo ln --symbolic --force /usr/bin/gcc-16 /usr/local/bin/cc
