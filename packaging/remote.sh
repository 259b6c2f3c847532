#!/bin/sh
# What `install.sh --on USER@HOST` has beyond install.sh, which reads this file. The functions called board_* run on the other
# machine, as root. Both scripts travel there on standard input, and so do all options, variables and passwords.
# shellcheck disable=SC2154,SC2034 # the variables are shared with install.sh

# On the board: the copied executable, the job that installs it, and that job's pid, log and exit status.
stage=/var/lib/sampan-install

quote() { printf "'%s'" "$(printf '%s' "$1" | sed "s/'/'\\\\''/g")"; }

# printed_word TEXT: the text as one word of a command that the user pastes. A plain word stays as it is.
printed_word() {
    case $1 in
    '' | *[!A-Za-z0-9._/:@,+-]*) quote "$1" ;;
    *) printf '%s' "$1" ;;
    esac
}

board_is_installed() { [ -e /etc/sampan/installed ] && [ -e /etc/sampan/arguments ]; }

# board_has_cgroup CONTROLLER
board_has_cgroup() {
    grep -qsw "$1" /sys/fs/cgroup/cgroup.controllers || awk '$3 == "cgroup" { print $4 }' /proc/mounts | grep -qw "$1"
}

# Fails only if the kernel surely lacks it: a container sees neither the list of modules nor that of symbols.
board_may_have_nat() {
    modules=/lib/modules/$(uname -r)
    [ -s "$modules/modules.dep" ] && [ -s "$modules/modules.builtin" ] || return 0
    grep -qs '/nft_nat\.ko' "$modules/modules.dep" "$modules/modules.builtin"
}

board_check_for_pods() {
    command_line="the kernel command line in the boot loader's configuration"
    for file in /boot/cmdline.txt /boot/firmware/cmdline.txt; do
        [ ! -e "$file" ] || command_line="the end of the single line in $file"
    done
    grep -qw 'cgroup2\{0,1\}' /proc/mounts || fail "no cgroups are mounted, so no container can start"
    for controller in cpu memory; do
        board_has_cgroup "$controller" ||
            fail "the $controller cgroup is disabled: add \`cgroup_enable=$controller\` to $command_line, and reboot"
    done
    board_may_have_nat || fail "the kernel $(uname -r) has no nftables NAT (nft_nat): install one that has"
    has containerd || has apt-get || has apk || has dnf || has pacman || has zypper ||
        fail "containerd is missing, and so is a package manager that could add it"
}

# board_check_new [OPTIONS]: for a machine without Sampan.
board_check_new() {
    board_variables
    for service in /etc/systemd/system/k3s.service /etc/systemd/system/k3s-agent.service /etc/init.d/k3s /etc/init.d/k3s-agent; do
        [ ! -e "$service" ] || [ -e /etc/sampan ] || [ "${SAMPAN_K3S_SERVICE:-}" = none ] ||
            fail "this machine has k3s ($service): take its cluster over with \`sampan migrate\`, or remove it"
    done
    if [ "${1:-}" = agent ] && [ -z "${SAMPAN_URL:-}${SAMPAN_SERVER:-}${SAMPAN_CONFIG:-}${K3S_URL:-}" ] && [ $# = 1 ] && [ ! -e /etc/sampan ] && [ ! -e /etc/rancher/k3s ]; then
        fail "an agent needs its server: set SAMPAN_URL and SAMPAN_TOKEN"
    fi
    case " $* " in
    *" --disable-agent "* | *" --disable-agent=true "* | *" --witness "* | *" --witness=true "*) ;;
    *) board_check_for_pods ;;
    esac
}

board_check_for_upgrade() {
    [ -n "$(installed_executable)" ] || fail "Sampan is installed from a package there: upgrade it with the package manager"
    case " $* " in
    *" --allow-unsigned "*) ;;
    *) [ ! -e /etc/sampan/release.pub ] || fail "this node accepts only signed releases: add --allow-unsigned to install your own build" ;;
    esac
}

# board_check NEEDED-MIB [OPTIONS]: refuses a machine on which the installation would fail, and prints what the build must suit.
board_check() {
    needed=$1
    shift
    [ "$(uname -s)" = Linux ] || fail "Sampan runs on Linux only"
    find_architecture
    require_architecture
    for program in gzip setsid; do has "$program" || fail "$program is missing: install it"; done
    if grep -qs "$stage/job" "/proc/$(cat "$stage/pid" 2>/dev/null || echo none)/cmdline"; then
        fail "an earlier installation is still running; its log is $stage/log"
    fi
    rm -rf "$stage"
    free=$(df -Pk "${stage%/*}" | awk 'NR == 2 { print int($4 / 1024) }')
    [ "$free" -ge "$needed" ] || fail "${stage%/*} has $free MiB free, and the installation needs $needed"

    if board_is_installed; then
        board_check_for_upgrade "$@"
    else
        board_check_new "$@"
    fi
    echo "fact arch $arch"
    awk '$1 == "MemTotal:" && $2 < 400 * 1024 { print "fact memory small" }' /proc/meminfo
    echo "fact libc $(getconf GNU_LIBC_VERSION 2>/dev/null)"
}

# board_upgrade [OPTIONS]: swaps the executable behind the health gate. Then the installer applies the options.
board_upgrade() {
    installed=$(installed_executable)
    needs_installer=$has_variables
    [ $# = 0 ] || [ "$*" = "$(head -n 1 /etc/sampan/arguments)" ] || needs_installer=1
    # The installer is also what repairs a first installation that has failed.
    ! cmp -s "$stage/sampan" "$installed" || needs_installer=1

    if [ "$dry_run" = 1 ]; then
        upgrade_options="$upgrade_options --dry-run"
    elif [ "$needs_installer" = 1 ]; then
        # Bad options must not be found after the upgrade. A condition around main would turn off its `set -e`.
        (board_variables && SAMPAN_SKIP_KUBECTL=1 SAMPAN_SKIP_CRICTL=1 && main "$@" --dry-run) >/dev/null
        checked=$?
        [ "$checked" = 0 ] || return 1
    fi
    # shellcheck disable=SC2086 # a list of options
    if ! "$installed" upgrade $upgrade_options "$stage/sampan"; then
        keeps_executable=1
        say "the new executable stays on that machine as $stage/sampan"
        return 1
    fi
    [ "$needs_installer" = 0 ] || (board_variables && SAMPAN_BINARY=$installed && main "$@")
}

# The job, which outlives the connection. Its file holds the variables, and perhaps a token.
board_install() {
    rm -f "$stage/job"
    SAMPAN_BINARY=$stage/sampan keeps_executable=0
    set +e
    if board_is_installed && [ -x "$(installed_executable)" ]; then
        board_upgrade "$@"
    else
        (board_variables && main "$@")
    fi
    status=$?
    [ "$keeps_executable" = 1 ] || rm -f "$stage/sampan"
    echo "$status" >"$stage/status"
}

# Starts the job and prints its log until it ends.
board_run() {
    chmod 755 "$stage/sampan"
    # logind may be set to kill all that a login leaves behind.
    if [ -d /run/systemd/system ] && systemd-run --quiet --scope true 2>/dev/null; then set -- systemd-run --quiet --scope; fi
    : >"$stage/log"
    cd /
    "$@" setsid sh "$stage/job" >>"$stage/log" 2>&1 &
    job=$!
    echo "$job" >"$stage/pid"
    {
        while kill -0 "$job" 2>/dev/null; do
            cat
            sleep 1
        done
        cat
    } <"$stage/log"
    [ "$(cat "$stage/status" 2>/dev/null)" = 0 ]
}

# For when the log has arrived.
board_clean_up() {
    rm -f "$stage/log" "$stage/pid" "$stage/status"
    [ -e "$stage/sampan" ] || rmdir "$stage"
}

# Prints what the closing advice needs. The address is the one that the server advertises to other machines.
board_describe() {
    echo "fact executable $(installed_executable)"
    if [ "$(head -n 1 /etc/sampan/arguments)" != server ] || grep -qx -e --witness /etc/sampan/arguments; then return; fi
    tls=$(sed -n 's/^data-dir //p' /etc/sampan/installed)/server/tls
    port=$(sed -n 's/^--https-listen-port=//p' /etc/sampan/arguments)
    address=$(curl -fsk -m 30 --noproxy '*' --cert "$tls/client-admin.crt" --key "$tls/client-admin.key" "https://127.0.0.1:${port:-6443}/api" 2>/dev/null |
        sed -n 's/.*"serverAddress": *"\([^"]*\)".*/\1/p')
    echo "fact address ${address:-SERVER:${port:-6443}}"
}

# One connection carries all commands, so that a password is asked once. ssh checks the host key as it always does.
connect() {
    ssh -T -o ControlMaster=auto -o "ControlPath=$work/ssh" -o ControlPersist=2h -o ServerAliveInterval=15 -o ServerAliveCountMax=8 \
        -- "$board" "$@"
}

# connect_as_root COMMAND <INPUT: the command must mean the same to every login shell.
connect_as_root() {
    {
        [ -z "$password" ] || printf '%s\n' "$password"
        cat
    } | connect "$sudo $1"
}

# script FUNCTION [ARGUMENTS]: prints both scripts, the variables and a call. The braces make a call that is cut short a syntax error.
script() {
    sed '/^# The braces /,$d' "$here/install.sh"
    cat "$here/packaging/remote.sh"
    printf 'board_variables() {\n:\n%s\n}\n' "$variables"
    printf '{ set -eu;'
    for word in "$@"; do printf ' %s' "$(quote "$word")"; done
    printf ' </dev/null; }\n'
}

call() { script "$@" | connect_as_root 'sh -s'; }
fact() { printf '%s\n' "$facts" | sed -n "s/^fact $1 //p" | tr -cd '[:print:]'; }

# upload NAME <FILE: gzip's checksum fails a copy that is cut short.
upload() { gzip -1 | connect_as_root "sh -c 'umask 077 && mkdir -p $stage && gzip -dc >$stage/$1'"; }

# Sets $sudo, and $password if that needs one.
log_in() {
    say "connecting to $board"
    facts=$(connect sh -s <<'END'
if [ "$(id -u)" = 0 ]; then echo "fact root is"
elif ! command -v sudo >/dev/null; then echo "fact root no-sudo"
elif sudo -n -k sh -c : 2>/dev/null; then echo "fact root sudo"
else echo "fact root password"
fi
END
    ) || fail "cannot log in: \`ssh $board\` must work first; nothing was done"
    case $(fact root) in
    is) sudo='' ;;
    sudo) sudo='sudo -n' ;;
    password) ask_password ;;
    no-sudo) fail "$board has no sudo: install it there, or log in as root; nothing was done" ;;
    *) fail "$board runs no shell commands; nothing was done" ;;
    esac
}

# Asks now, so that the installation needs no attention after the build.
ask_password() {
    (: </dev/tty) 2>/dev/null ||
        fail "sudo on $board needs a password, and there is no terminal to ask on: allow it without one, or log in as root; nothing was done"
    terminal=$(stty -g </dev/tty)
    stty -echo </dev/tty
    printf 'sampan: password for sudo on %s: ' "$board" >/dev/tty
    IFS= read -r password </dev/tty || :
    stty "$terminal" </dev/tty
    echo >/dev/tty
    # With -k, sudo always reads the password, which so never reaches the command.
    sudo="sudo -k -S -p ''"
    if [ -z "$password" ] || ! connect_as_root 'sh -c :' </dev/null; then
        fail "sudo on $board refuses: the password is wrong, or this user may not use it; nothing was done"
    fi
}

# Whether this machine's ordinary build runs on the board: that needs the same architecture, and a C library that is no older.
native_build_suits() {
    case $arch:$(cargo -vV | sed -n 's/^host: //p') in
    amd64:x86_64-*-linux-gnu | arm64:aarch64-*-linux-gnu) ;;
    *) return 1 ;;
    esac
    echo "$(getconf GNU_LIBC_VERSION) $(fact libc)" |
        awk '{ split($2, ours, "."); split($4, theirs, "."); exit !($3 == "glibc" && theirs[2] + 0 >= ours[2] + 0) }'
}

get_executable() {
    binary=${SAMPAN_BINARY:-}
    if [ -z "$binary" ]; then
        has cargo || PATH=${HOME:-}/.cargo/bin:$PATH
        has cargo || fail "building needs Rust 1.100 or newer on this machine (https://rustup.rs); or set SAMPAN_BINARY"
        native_build_suits || is_cross=1
        build
    fi
    if [ ! -f "$binary" ] || [ ! -r "$binary" ]; then fail "$binary is not a readable file; nothing was done"; fi
    built=$(architecture_of "$binary")
    [ "${built:-$arch}" = "$arch" ] || fail "$binary is for $built, but $board needs $arch; nothing was done"
}

# Prints the installer's variables, except those that mean something only here.
variables_for_board() {
    print_variables | grep -Eiv -e '^export SAMPAN_BINARY=' -e "^export https?_proxy='([a-z0-9]+://)?([^/]*@)?(localhost|127\.|\[::1\])" || :
}

# print_job [OPTIONS]
print_job() {
    has_variables=0
    ! printf '%s\n' "$variables" | grep -Ev -e '^export SAMPAN_SKIP_(KUBE|CRI)CTL=' -e '^export SAMPAN_(KUBE|CRI)CTL_URL=' | grep -q . || has_variables=1
    upgrade_options=''
    for word in "$@"; do
        shift
        case $word in
        --allow-unsigned | --allow-downgrade) upgrade_options="$upgrade_options $word" ;;
        *) set -- "$@" "$word" ;;
        esac
    done
    echo "has_variables=$has_variables dry_run=$dry_run upgrade_options='$upgrade_options'"
    script board_install "$@"
}

print_next_steps() {
    facts=$(call board_describe) || return 0
    options=''
    [ "$quick" = 0 ] || options=' --quick'
    if [ -z "$(fact address)" ]; then
        say "done. Add the next board in the same way. For a kubeconfig, run \`sudo sampan kubeconfig\` on a server"
        return
    fi
    # The board has chosen the path and the address. Two shells read the path: the one here, and then the board's.
    executable=$(printed_word "$(printed_word "$(fact executable)")")
    sampan="ssh $(printed_word "$board") ${sudo:+sudo }${password:+-S }$executable"
    # Without a terminal of its own, sudo cannot hide the password.
    before=${password:+trap \'stty echo\' EXIT; stty -echo; }
    cat <<END

Sampan is installed on $board, and the commands above are for a shell there. To use its cluster from this machine:
  mkdir -p ~/.kube && (umask 077; $before$sampan kubeconfig >~/.kube/sampan.new) && mv ~/.kube/sampan.new ~/.kube/sampan && export KUBECONFIG=~/.kube/sampan
To add the next board:
  SAMPAN_URL=$(printed_word "https://$(fact address)") SAMPAN_TOKEN=\$($before$sampan token create) ./install.sh --on USER@NEXT$options agent
END
}

# Every user can read a command line. If an option is a secret, this starts the script again with a variable in its place.
hide_secrets() {
    pending='' is_hidden=0
    for word in "$@"; do
        shift
        [ -z "$pending" ] || word=$pending=$word
        pending=''
        case $word in -t | -t=*) word=--token${word#-t} ;; -t*) word=--token=${word#-t} ;; esac
        case ${word%%=*} in
        --token | --agent-token | --etcd-s3-access-key | --etcd-s3-secret-key | --etcd-s3-session-token)
            case $word in
            *=?*)
                export "SAMPAN$(echo "${word%%=*}" | sed 's/^-//' | tr 'a-z-' 'A-Z_')=${word#*=}"
                is_hidden=1
                continue
                ;;
            *=) ;;
            *) pending=$word && continue ;;
            esac
            ;;
        esac
        set -- "$@" "$word"
    done
    [ -z "$pending" ] || fail "$pending needs a value; nothing was done"
    [ "$quick" = 0 ] || set -- --quick "$@"
    [ "$is_hidden" = 0 ] || exec sh "$0" --on "$board" "$@"
}

clean_up() {
    [ -z "$terminal" ] || stty "$terminal" </dev/tty
    [ ! -S "$work/ssh" ] || ssh -O exit -o "ControlPath=$work/ssh" -- "$board" 2>/dev/null || :
    rm -rf "$work"
}

# install_on_board [OPTIONS]
install_on_board() {
    case $board in '' | -* | *[!]A-Za-z0-9@._:%/[-]*) fail "--on needs USER@HOST, or a host of your ssh configuration" ;; esac
    has ssh || fail "--on needs ssh"
    hide_secrets "$@"
    password='' terminal='' sudo='' variables=$(variables_for_board)
    # The path of a socket must be short, which one below TMPDIR may not be.
    work=$(mktemp -d /tmp/sampan.XXXXXX)
    trap clean_up EXIT
    trap 'exit 130' HUP INT TERM

    log_in
    # An upgrade holds three copies of the executable.
    facts=$(call board_check "$((quick ? 700 : 200))" "$@") || fail "$board is not ready for the installation; nothing was built or changed"
    arch=$(fact arch)
    [ -n "$arch" ] || fail "$board did not tell its architecture; nothing was done"
    say "$board is ready, and gets the executable for $arch"
    [ "$quick:$(fact memory)" != 1:small ] || say "warning: $board has little memory for a --quick build; the optimised one needs less" >&2
    get_executable

    say "copying the executable to $board"
    if ! upload sampan <"$binary" || ! print_job "$@" | upload job; then
        fail "cannot copy to $board; what was installed there is unchanged. Run this again"
    fi
    say "installing; this goes on there if the connection breaks"
    status=0
    call board_run || status=$?
    [ "$status" != 255 ] || fail "the connection broke, and the installation goes on without it. See: ssh -t $board ${sudo:+sudo }cat $stage/log"
    call board_clean_up || :
    [ "$status" = 0 ] || fail "the installation on $board failed"
    [ "$dry_run" = 1 ] || print_next_steps
}
