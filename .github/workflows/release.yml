name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, target: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { arch: arm64, target: aarch64-unknown-linux-musl, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    env:
      TARGET: ${{ matrix.target }}
      RUSTUP_TOOLCHAIN: 1.95.0
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the toolchain
        run: |
          sudo apt-get update
          sudo apt-get install -y musl-tools
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "$TARGET"
      - name: Build
        run: env "CC_${TARGET//-/_}=musl-gcc" cargo build --profile dist --locked --bin sampan --target "$TARGET"
      - name: Check that the executable runs and has the tag's version
        run: '"target/$TARGET/dist/sampan" version | grep -F "sampan ${GITHUB_REF_NAME#v} "'
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: target/${{ matrix.target }}/dist/sampan
          if-no-files-found: error

  # Installs the executable that will be published on a virtual machine with systemd and cgroup v2.
  host:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: actions/download-artifact@v4
        with:
          name: amd64
          path: built
      - name: Test on Debian 13
        run: |
          chmod +x built/sampan
          SAMPAN_BINARY="$PWD/built/sampan" tests/run --host

  publish:
    needs: [test, build, host]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Pack
        env:
          SECRET_KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
        run: |
          chmod +x built/*/sampan
          sign=()
          if [ -n "$SECRET_KEY" ]; then
            sudo apt-get update
            sudo apt-get install -y minisign
            (umask 077 && printf '%s\n' "$SECRET_KEY" >"$RUNNER_TEMP/release.key")
            sign=(--sign "$RUNNER_TEMP/release.key")
          fi
          unset SECRET_KEY
          packaging/release --out release --compression 9 "${sign[@]}" \
            --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" \
            --latest-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download" \
            --binary amd64=built/amd64/sampan --binary arm64=built/arm64/sampan
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" release/* --verify-tag --generate-notes
