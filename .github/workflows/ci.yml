name: CI

# This runs the code of pull requests, so it must get no secret and no permission to write.
on:
  pull_request:
  # Fills the cache that pull requests start from: they can read only their own and that of their base branch.
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests use Debian's packages, start containers and create network namespaces.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-results
          path: |
            target/test-results/stages
            target/test-results/times
            target/test-results/schedule.txt
