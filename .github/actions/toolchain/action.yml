name: Install the toolchain
description: Installs what tests/run needs to start in a bare Debian container.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get update
        apt-get install -y ca-certificates curl git python3
        curl -fsSL https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain 1.100.1 --component clippy,rustfmt
        echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
