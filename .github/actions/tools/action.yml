name: Tools
description: Installs what the make targets expect. rustup follows rust-toolchain.toml by itself.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: actions/setup-node@v4
      with:
        node-version: "22"
