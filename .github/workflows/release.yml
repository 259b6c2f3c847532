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
          - { arch: amd64, target: x86_64-unknown-linux-musl, qemu: qemu-x86_64 }
          - { arch: arm64, target: aarch64-unknown-linux-musl, qemu: qemu-aarch64 }
          - { arch: armv7, target: armv7-unknown-linux-musleabihf, qemu: qemu-arm }
    runs-on: ubuntu-24.04
    env:
      ARCH: ${{ matrix.arch }}
      TARGET: ${{ matrix.target }}
      QEMU: ${{ matrix.qemu }}
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the toolchain
        run: |
          sudo apt-get update
          sudo apt-get install -y qemu-user
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "$TARGET" --component rust-src
          pipx install cargo-zigbuild==0.24.1 --preinstall ziglang==0.17.1
      - name: Build
        run: packaging/cross "$ARCH"
      - name: Check that the executable runs and has the tag's version
        run: '"$QEMU" "target/$TARGET/dist/sampan" version | grep -F "sampan ${GITHUB_REF_NAME#v} "'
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

  # Does the same for the ARM executables, on emulated boards.
  board:
    needs: build
    strategy:
      matrix:
        test: [arm64, armv7, word-size]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /tmp
    env:
      TEST: ${{ matrix.test }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Test on an emulated board
        run: |
          chmod +x built/*/sampan
          SAMPAN_BINARIES="$PWD/built" tests/run --board "$TEST"

  publish:
    needs: [test, build, host, board]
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
      - name: Download kubectl, crictl, containerd and runc
        run: packaging/tools "$RUNNER_TEMP/tools" >"$RUNNER_TEMP/tool-options"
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
          mapfile -t tools <"$RUNNER_TEMP/tool-options"
          packaging/release --out release --compression 9 "${sign[@]}" "${tools[@]}" \
            --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" \
            --latest-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download" \
            --binary amd64=built/amd64/sampan --binary arm64=built/arm64/sampan --binary armv7=built/armv7/sampan
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        # A pre-release does not become "latest", which kept copies of k3s.sh follow.
        run: |
          kind=()
          case $GITHUB_REF_NAME in *-rc*) kind=(--prerelease) ;; esac
          gh release create "$GITHUB_REF_NAME" release/* --verify-tag --generate-notes "${kind[@]}"
