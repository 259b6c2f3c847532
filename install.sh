#!/bin/sh
# Installs or upgrades Sampan: gets the executable, kubectl and crictl, then hands over to `sampan install`.
# Nothing runs before the last line, so a truncated download of this script changes nothing.

usage() {
    cat <<'END'
Install or upgrade Sampan and start it as a service.

  curl -fsSL BASE/install.sh | sh -s - [server|agent] [OPTIONS]    from a release
  ./install.sh [--quick] [server|agent] [OPTIONS]                 from a clone: builds first
  ./install.sh --on USER@HOST [--quick] [server|agent] [OPTIONS]  builds here, and installs there over ssh

--quick builds in a third of the time, but the executable is larger and slower. Run
./install.sh without it later to swap in the optimised one; containers keep running.

OPTIONS are those of `sampan server` or `sampan agent`. The options of the previous run are kept
unless given again; --NAME= removes one. `sampan uninstall` undoes the installation.

Environment:
  SAMPAN_URL, SAMPAN_TOKEN  join this server: as an agent, unless the first argument is `server`
  SAMPAN_BINARY             install this executable instead of downloading or building one
  SAMPAN_BIN_DIR            directory for the executable (default: /usr/local/bin)
  SAMPAN_RELEASE_KEY        minisign public key with which upgrades must be signed (default: the release's)
  SAMPAN_SKIP_START=1       install without starting
  SAMPAN_SKIP_KUBECTL=1     do not add kubectl
  SAMPAN_SKIP_CRICTL=1      do not add crictl (default: as SAMPAN_SKIP_KUBECTL)
  SAMPAN_SKIP_RUNTIME=1     use the distribution's containerd and runc, although the release has its own
  SAMPAN_KUBECTL_URL        mirror of the Kubernetes download site (default: https://dl.k8s.io/release)
  SAMPAN_CRICTL_URL         mirror of the releases of cri-tools (default: those on GitHub)
  K3S_*, INSTALL_K3S_*      on a new node, install in k3s mode: with k3s's variables, files and names
  Other SAMPAN_* variables, HTTP_PROXY, HTTPS_PROXY and NO_PROXY are passed to the service.
END
}

say() { printf 'sampan: %s\n' "$*"; }
fail() {
    say "$*" >&2
    exit 1
}
has() { command -v "$1" >/dev/null 2>&1; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# Sets the release_* variables. packaging/release and a server's join route replace the marker with assignments.
read_stamp() {
    release_url='' release_sums='' release_pin='' release_token='' release_server='' release_key=''
# @RELEASE@
}

# Prints the architecture of an executable, by the machine field of its ELF header; nothing for any other file.
architecture_of() {
    case $(od -An -tx1 -N20 "$1" 2>/dev/null | tr -d ' \n') in
    7f454c46*3e00) echo amd64 ;;
    7f454c46*b700) echo arm64 ;;
    7f454c46*2800) echo armv7 ;;
    esac
}

installed_executable() { sed -n '\|^file /etc/|d; s|^file \(.*/sampan\)$|\1|p' /etc/sampan/installed 2>/dev/null | head -n 1; }

# Sets $arch to the architecture of the executable that suits this machine; empty if none does.
find_architecture() {
    case $(uname -m) in
    x86_64 | amd64)
        arch=amd64
        [ "$(getconf LONG_BIT 2>/dev/null)" != 32 ] ||
            say "warning: this is a 32-bit system on a 64-bit kernel, whose containerd may pull the wrong images; use the 64-bit edition" >&2
        ;;
    armv7*) arch=armv7 ;;
    aarch64 | arm64 | armv8*)
        # This kernel runs both, and 32-bit Raspberry Pi OS boots it too. A node's images are of its installed executable's
        # architecture. A new one follows containerd, which pulls for its own, or else the system that will supply containerd.
        for program in "$(installed_executable)" "$(command -v containerd)" /usr/sbin/containerd; do
            arch=$(architecture_of "$program")
            case $arch in arm*) return ;; esac
        done
        case $(getconf LONG_BIT 2>/dev/null || architecture_of /bin/sh) in 32 | armv7) arch=armv7 ;; *) arch=arm64 ;; esac
        ;;
    *) arch='' ;;
    esac
}

require_architecture() {
    [ -z "$arch" ] || return 0
    case $(uname -m) in
    arm*) fail "this processor ($(uname -m)) is too old, as in a Raspberry Pi 1 or the first Zero: 32-bit ARM needs ARMv7 or newer; nothing was done" ;;
    *) fail "Sampan does not run on $(uname -m), only on amd64, arm64 and armv7; nothing was done" ;;
    esac
}

# download URL FILE [CURL-OPTIONS]: resumes for as long as bytes arrive, with up to 60 attempts in an outage.
# Until the first byte, the address may just be wrong, so it makes only $first_attempts.
download() {
    url=$1 file=$2 stored=0 failures=0 attempts=${first_attempts:-13}
    shift 2
    rm -f "$file"
    while :; do
        download_rest "$@" && return
        is_temporary $? || return 1
        size=0
        [ ! -s "$file" ] || size=$(wc -c <"$file")
        if [ "$size" -gt "$stored" ]; then stored=$size failures=0 attempts=60; fi
        failures=$((failures + 1))
        [ "$failures" -lt "$attempts" ] || return 1
        if [ "$stored" = 0 ]; then
            say "the download has not started; trying again ($failures of $attempts attempts)" >&2
        else
            say "the download was interrupted; resuming at $stored bytes" >&2
        fi
        sleep 5
    done
}

# Appends what $file lacks of $url, and sets $http_status. Gives up on a connection that stalls.
# The time to connect includes the name lookup, in which each silent name server takes 5 s or more.
download_rest() {
    if has curl; then
        http_status=$(curl -fL --progress-bar --connect-timeout 30 --speed-limit 1 --speed-time 30 -C - -w '%{http_code}' "$@" -o "$file" "$url")
    elif has wget; then
        # BusyBox's wget knows neither of these options.
        if wget --help 2>&1 | grep -q -e --show-progress; then set -- -nv --tries=1 --show-progress; else set --; fi
        wget "$@" -c -T 30 -O "$file" "$url" && return
        code=$? http_status=''
        # No exit code of wget tells a busy server from a missing file.
        case $code in 1 | 8) http_status=$(wget "$@" -S --spider -T 30 "$url" 2>&1 | awk '$1 ~ /^HTTP\// { last = $2 } END { print last }') ;; esac
        return "$code"
    else
        fail "downloading needs curl or wget"
    fi
}

# is_temporary EXIT-CODE: whether another attempt may succeed where download_rest has failed.
is_temporary() {
    case $http_status in
    408 | 429 | 5??) return 0 ;;
    4??) return 1 ;;
    esac
    if has curl; then
        # Name lookups, connections, timeouts, and responses that end early.
        case $1 in 5 | 6 | 7 | 16 | 18 | 28 | 35 | 52 | 55 | 56 | 92) return 0 ;; esac
    else
        # BusyBox's wget has 1 for every failure. With 8, the server has recovered since.
        case $1 in 1 | 4 | 8) return 0 ;; esac
    fi
    return 1
}

has_checksum() { [ "$(sha256sum <"$1" | cut -d' ' -f1)" = "$2" ]; }
release_checksum() { printf '%s\n' "$release_sums" | awk -v name="$1" '$2 == name { print $1 }'; }

# from_release NAME: puts the verified file into $work. A copy next to this script is used first, for air gaps.
from_release() {
    name=$1
    if [ -n "$here" ] && [ -f "$here/$name" ] && has_checksum "$here/$name" "$(release_checksum "$name")"; then
        cp "$here/$name" "$work/$name"
        return
    fi
    set --
    if [ -n "$release_pin$release_token" ]; then
        has curl || fail "installing from a server needs curl, which can pin the server's key"
        [ -z "$release_pin" ] || set -- -k --pinnedpubkey "$release_pin" --noproxy '*'
        # In a file, because every user can read a command line.
        printf 'Authorization: Bearer %s\n' "$release_token" >"$work/header"
        [ -z "$release_token" ] || set -- "$@" -H "@$work/header"
        set -- "$@" -H 'Accept-Encoding: gzip'
    fi
    say "downloading $release_url/$name"
    download "$release_url/$name" "$work/$name" "$@" || return 1
    # A server compresses its own executable.
    if [ "$name" = "sampan-linux-$arch" ] && gzip -dc <"$work/$name" >"$work/unpacked" 2>/dev/null; then
        mv "$work/unpacked" "$work/$name"
    fi
    has_checksum "$work/$name" "$(release_checksum "$name")" && return
    say "$name does not match its SHA-256 checksum: the download is truncated or corrupt" >&2
    return 1
}

download_sampan() {
    binary=$work/sampan-linux-$arch
    for asset in "sampan-linux-$arch.gz" "sampan-linux-$arch" ""; do
        [ -z "$(release_checksum "$asset")" ] || break
    done
    [ -n "$asset" ] ||
        fail "$release_url has no executable for $arch${release_server:+: give the server a release directory that has one (docs/install.md)}; nothing was done"
    from_release "$asset" || fail "cannot download $asset; nothing was done"
    [ "$work/$asset" = "$binary" ] || gzip -d "$binary.gz" || fail "cannot unpack $asset in $work: set TMPDIR; nothing was done"
    chmod 755 "$binary"
}

build_sampan() {
    if [ -z "$here" ] || [ ! -f "$here/Cargo.toml" ]; then
        fail "this script is not part of a release or a clone: run ./install.sh in a clone, or set SAMPAN_BINARY"
    fi
    has cargo || PATH=${HOME:-}/.cargo/bin:$PATH
    if ! has cargo; then
        binary=$(installed_executable)
        [ -x "$binary" ] || binary=${SAMPAN_BIN_DIR:-/usr/local/bin}/sampan
        [ -x "$binary" ] || fail "building needs Rust 1.100 or newer (https://rustup.rs); or set SAMPAN_BINARY"
        say "Rust is not installed: using $binary as it is"
        return
    fi
    # On a 64-bit kernel, Rust may be of the other architecture than containerd. Only packaging/cross gives armv7 64-bit time.
    case $arch:$(cargo -vV | sed -n 's/^host: //p') in arm64:arm* | armv7:*) is_cross=1 ;; esac
    build
}

# Builds the clone and sets $binary. With $is_cross, it is a static executable for $arch.
build() {
    cargo --version | awk '{ split($2, v, "."); exit !(v[1] > 1 || v[2] >= 100) }' ||
        fail "building needs Rust 1.100 or newer, not $(cargo --version): run \`rustup update\`, or set SAMPAN_BINARY"
    has cc || install_compiler || fail "building needs a C compiler"
    [ "$is_cross" = 0 ] || "$here/packaging/cross" --check "$arch" || exit 1
    if [ "$quick" = 1 ]; then build_quick; else build_optimised; fi
    [ "$is_cross" = 1 ] || binary=$(cd "$here" && cd "${CARGO_TARGET_DIR:-target}" && pwd)/$profile/sampan
}

# The build that tests/run uses. There are no examples: asking for them gives the dependencies the features that they have
# in the tests, so that nothing is compiled again there.
build_quick() {
    say "building with little optimisation (under 15 minutes on two cores)"
    profile=dev
    cargo_build --workspace --bin sampan --examples || fail "the build failed"
    profile=debug
}

# The memory that the profile `dist` needs, in GiB: the peak of its link, which is one process, and a margin.
# docs/decisions/0370 has that peak for each target, and says why the outliner is off.
dist_memory=7
no_outliner=llvm-args=-enable-machine-outliner=never

# Prints the whole GiB of memory that a build can have, or nothing if that is unknown.
available_memory() {
    awk '$1 == "MemAvailable:" { print int($2 / 1048576); found = 1 } END { exit !found }' /proc/meminfo 2>/dev/null && return
    # macOS has no such figure, and compresses other programs' memory on demand. A quarter is left to those.
    sysctl -n hw.memsize 2>/dev/null | awk '{ print int($1 * 0.75 / 1073741824) }'
}

# `dist` adds link-time optimisation, which makes the executable a third smaller, and the order of the hot functions.
build_optimised() {
    say "building (40 minutes or more on two cores; with --quick, under 15)"
    available=$(available_memory)
    if [ -z "$available" ]; then
        say "cannot tell how much memory is free: the executable will be larger than a published one"
    elif [ "$available" -lt "$dist_memory" ]; then
        say "less than $dist_memory GiB of memory is free: the executable will be larger than a published one"
    else
        profile=dist
        build_ordered && return
        # A container's memory limit is not in /proc/meminfo.
        say "trying again without link-time optimisation, which needs less memory"
    fi
    profile=release
    cargo_build || fail "the build failed"
}

# Links the functions of an idle node together, if the linker can. packaging/cross does that by itself.
build_ordered() {
    if [ "$is_cross" = 1 ]; then
        cargo_build
    elif linker_script=$("$here/packaging/linker-script" --try 2>/dev/null); then
        link_natively -C "link-arg=-T$linker_script"
    else
        say "this linker cannot order functions: the node will need a little more memory"
        link_natively
    fi
}

# link_natively [OPTIONS]: the options are rustc's, for the last crate.
link_natively() { (cd "$here" && cargo rustc --profile "$profile" --locked --bin sampan -- -C "$no_outliner" "$@"); }

# cargo_build [OPTIONS]: the options are those of a native build.
cargo_build() {
    if [ "$is_cross" = 1 ]; then
        binary=$("$here/packaging/cross" --profile "$profile" "$arch")
    else
        (cd "$here" && cargo build --profile "$profile" --locked "$@")
    fi
}

install_compiler() {
    say "installing a C compiler"
    if has apt-get; then
        as_root apt-get update -qq
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends --no-remove gcc libc6-dev
    elif has apk; then as_root apk add --quiet gcc musl-dev
    elif has dnf; then as_root dnf install -y -q gcc
    elif has pacman; then as_root pacman -S --noconfirm --needed gcc
    else has zypper && as_root zypper --non-interactive install --no-recommends gcc
    fi
}

# Where the executable is on a noexec mount, as /tmp often is, it runs from a temporary copy elsewhere.
make_runnable() {
    [ -f "$binary" ] || fail "$binary is not a file"
    case $binary in /*) ;; *) binary=$PWD/$binary ;; esac
    ! "$binary" version >/dev/null 2>&1 || return 0
    for directory in "${SAMPAN_BIN_DIR:-/usr/local/bin}" /var/lib /opt; do
        staged=$(as_root mktemp "$directory/.sampan.XXXXXX" 2>/dev/null) || continue
        if as_root cp "$binary" "$staged" && as_root chmod 755 "$staged" && "$staged" version >/dev/null 2>&1; then
            binary=$staged
            return
        fi
        as_root rm -f "$staged"
    done
    fail "$binary does not run on this machine; nothing was done"
}

# For INSTALL_K3S_SKIP_DOWNLOAD. A playbook has copied the executable to k3s's place, or has run this script before.
use_present_executable() {
    directory=${SAMPAN_BIN_DIR:-${INSTALL_K3S_BIN_DIR:-/usr/local/bin}}
    for binary in "$directory/k3s" "$directory/sampan"; do
        # The real k3s is not run.
        if [ -x "$binary" ] && grep -qs SAMPAN_K3S_SERVICE "$binary"; then
            SAMPAN_SKIP_RUNTIME=1
            return
        fi
    done
    binary=''
    say "warning: ignoring INSTALL_K3S_SKIP_DOWNLOAD: $directory has no executable of Sampan" >&2
}

# has_tool NAME: a link to sampan does not count, because it needs the real program behind it.
has_tool() {
    grep -qs "^file .*[/-]$1\$" /etc/sampan/installed && return
    has "$1" || return 1
    case $(readlink -f "$(command -v "$1")") in */sampan) return 1 ;; esac
}

# Puts the official kubectl, verified, at $work/kubectl-linux-$arch.
download_kubectl() {
    site=${SAMPAN_KUBECTL_URL:-https://dl.k8s.io/release}
    minor=$("$binary" version | sed -n 's/.*Kubernetes v\([0-9]*\.[0-9]*\).*/\1/p')
    say "downloading kubectl $minor from $site"
    # A machine without internet access goes on without kubectl, and should not wait long for that.
    (first_attempts=2 && download "$site/stable-$minor.txt" "$work/version" 2>/dev/null) || return 1
    kubectl=$site/$(tr -cd 'a-z0-9.-' <"$work/version")/bin/linux/${arch%v7}/kubectl
    download "$kubectl.sha256" "$work/checksum" 2>/dev/null && download "$kubectl" "$work/kubectl-linux-$arch" &&
        has_checksum "$work/kubectl-linux-$arch" "$(head -c 64 "$work/checksum")"
}

# Puts the official crictl, verified, at $work/crictl-linux-$arch.
download_crictl() {
    crictl_version=v1.36.0
    site=${SAMPAN_CRICTL_URL:-https://github.com/kubernetes-sigs/cri-tools/releases/download}
    archive=$site/$crictl_version/crictl-$crictl_version-linux-$arch.tar.gz
    say "downloading crictl $crictl_version from $site"
    (first_attempts=2 && download "$archive.sha256" "$work/checksum" 2>/dev/null) && download "$archive" "$work/crictl.tar.gz" &&
        has_checksum "$work/crictl.tar.gz" "$(head -c 64 "$work/checksum")" &&
        tar -xzOf "$work/crictl.tar.gz" crictl >"$work/crictl-linux-$arch"
}

# add_tool NAME VARIABLE: unless the machine has the tool, gets it from the release or its makers, and names the file in VARIABLE.
add_tool() {
    ! has_tool "$1" || return 0
    if [ -n "$(release_checksum "$1-linux-$arch")" ]; then
        (from_release "$1-linux-$arch") && export "$2=$work/$1-linux-$arch" && return
    elif [ "$1:$arch" = crictl:armv7 ]; then
        # Its makers publish none.
        return
    elif [ -n "$arch" ]; then
        ("download_$1") && export "$2=$work/$1-linux-$arch" && return
    fi
    say "warning: cannot download and verify $1; continuing without it" >&2
}

# An installed node changes its runtime only through `sampan upgrade`.
download_runtime() {
    asset=runtime-linux-$arch.tar.gz
    if [ -z "$(release_checksum "$asset")" ] || [ "${SAMPAN_SKIP_RUNTIME:-0}" = 1 ] || [ -n "${SAMPAN_RUNTIME_ARCHIVE:-}" ]; then return; fi
    if [ -e /etc/sampan/installed ]; then
        say "this node keeps its container runtime; \`sampan upgrade --runtime\` changes it"
        return
    fi
    from_release "$asset" || fail "cannot download $asset (SAMPAN_SKIP_RUNTIME=1 uses the distribution's packages); nothing was done"
    export SAMPAN_RUNTIME_ARCHIVE="$work/$asset"
}

# Prints the variables that concern the installer or the service, as shell commands.
print_variables() {
    env | sed -nE 's/^((SAMPAN|K3S|INSTALL_K3S|CONTAINERD)_[A-Za-z0-9_]*|(HTTPS?|NO)_PROXY|(https?|no)_proxy)=.*/\1/p' | while read -r name; do
        eval "[ -n \"\${$name+set}\" ]" || continue
        printf "export %s='%s'\n" "$name" "$(eval "printf '%s' \"\$$name\"" | sed "s/'/'\\\\''/g")"
    done
}

# sudo drops the environment, and a command line is public, so the variables travel in a private file.
hand_over() {
    print_variables >"$work/environment"
    # shellcheck disable=SC2016 # the inner shell expands these
    as_root sh -c '. "$1" && shift && exec "$@"' sh "$work/environment" "$binary" install "$@"
}

advise_on_quick_build() {
    if [ "$profile" != debug ] || [ "$dry_run" = 1 ]; then return; fi
    say "this quick build is larger and slower than the optimised one, and needs more memory"
    say "run ./install.sh${board:+ --on $board} later to swap that in; your options are kept, and containers keep running"
}

main() {
    set -eu
    quick=0 dry_run=0 is_remote=0 is_cross=0 profile='' board='' previous_word=''
    for word in "$@"; do
        shift
        [ "$previous_word" != --on ] || word=--on=$word
        previous_word=$word
        case $word in
        -h | --help) usage && return ;;
        --quick) quick=1 && continue ;;
        --on) is_remote=1 && continue ;;
        --on=*) is_remote=1 board=${word#*=} && continue ;;
        --dry-run) dry_run=1 ;;
        # A witness has no API to use kubectl on, and runs no containers.
        --witness | --witness=true) SAMPAN_SKIP_KUBECTL=1 SAMPAN_SKIP_CRICTL=1 SAMPAN_SKIP_RUNTIME=1 ;;
        esac
        set -- "$@" "$word"
    done
    here='' staged=''
    # When the script is piped, $0 is the shell.
    case ${0##*/} in *.sh) here=$(cd "$(dirname "$0")" && pwd) ;; esac
    if [ "$is_remote" = 1 ]; then
        if [ -z "$here" ] || [ ! -f "$here/packaging/remote.sh" ]; then
            fail "--on works only in a clone: run this script on that machine instead; nothing was done"
        fi
        # shellcheck source=/dev/null # it is checked by itself
        . "$here/packaging/remote.sh"
        install_on_board "$@"
        advise_on_quick_build
        return
    fi

    [ "$(uname -s)" = Linux ] || fail "Sampan runs on Linux only"
    [ "$(id -u)" = 0 ] || has sudo || fail "run this as root, or install sudo"
    find_architecture
    work=$(mktemp -d)
    trap 'rm -rf "$work"; [ -z "$staged" ] || as_root rm -f "$staged"' EXIT
    trap 'exit 130' HUP INT TERM

    read_stamp
    [ -z "$release_server" ] || export SAMPAN_URL="$release_server"
    [ -z "$release_token" ] || export SAMPAN_TOKEN="$release_token"
    [ -z "$release_key" ] || export SAMPAN_RELEASE_KEY="${SAMPAN_RELEASE_KEY:-$release_key}"
    binary=${SAMPAN_BINARY:-}
    case ${INSTALL_K3S_SKIP_DOWNLOAD:-} in true | binary) [ -n "$binary" ] || use_present_executable ;; esac
    [ -n "$binary" ] || require_architecture
    if [ -n "$binary" ]; then :; elif [ -n "$release_url" ]; then download_sampan; else build_sampan; fi
    [ "$quick" = 0 ] || [ "$profile" = debug ] || say "warning: --quick has no effect, because nothing is built" >&2
    make_runnable
    download_runtime

    [ "${SAMPAN_SKIP_KUBECTL:-0}" = 1 ] || add_tool kubectl SAMPAN_KUBECTL_BINARY
    [ "${SAMPAN_SKIP_CRICTL:-${SAMPAN_SKIP_KUBECTL:-0}}" = 1 ] || add_tool crictl SAMPAN_CRICTL_BINARY
    hand_over "$@"
    advise_on_quick_build
}

# The braces make a line that is cut short a syntax error. Standard input is the script itself when it is piped.
{ main "$@" </dev/null; }
