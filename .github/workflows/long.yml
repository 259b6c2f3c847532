name: Long tests

on:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # As in ci.yml.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /tmp
    steps:
      # The slice `previous-release` builds an earlier commit, and without git the checkout has no history.
      - run: apt-get update && apt-get install -y git && git config --system safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      # Some peers of the long tests come from conda-forge. The action unpacks its download with bzip2.
      - run: apt-get install -y bzip2
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: long
      - run: tests/run --long
