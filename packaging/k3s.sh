#!/bin/sh
# What k3s.sh has beyond install.sh; packaging/release joins the two. Playbooks keep k3s.sh on the machine. To upgrade, they stop
# the service, run the script again, and start the service only if that succeeds.
# shellcheck disable=SC2154,SC2034 # the variables are shared with install.sh

# Whether the path is known not to exist. One that cannot be examined is not, nor is a dangling link or a path below one.
is_absent() {
    error=$(LC_ALL=C ls -ld "$1" 2>&1 >/dev/null) || :
    case $error in *"Permission denied"*) error=$(as_root env LC_ALL=C ls -ld "$1" 2>&1 >/dev/null) || : ;; esac
    case $error in
    *"$1"*"No such file"*) [ -d "${1%/*}/" ] || is_absent "${1%/*}" ;;
    *) return 1 ;;
    esac
}

# Prints the file, if there is one. The added last line tells an empty file from none.
read_optional() {
    is_absent "$1" && return
    if [ -r "$1" ]; then cat "$1"; else as_root cat "$1"; fi && printf '\n# %s\n' "$1"
}

# The value of a key in the installer's manifest; empty on a new machine.
installed_value() { printf '%s\n' "$manifest" | sed -n "s|^$1 ||p"; }

# Sets $manifest and $installed, the executable. Both are empty on a new machine.
read_installation() {
    installed=''
    manifest=$(read_optional /etc/sampan/installed) || fail "cannot read /etc/sampan/installed; nothing was done"
    [ -n "$manifest" ] || return 0
    [ -n "$(installed_value data-dir)" ] || fail "/etc/sampan/installed is empty or cut off: see \`sampan check\`; nothing was done"
    installed=$(installed_value file | grep -v '^/etc/' | grep -m 1 '/sampan$' || echo /usr/bin/sampan)
}

version_of() { "$1" version 2>/dev/null | sed -n 's/^sampan \([0-9][^ +]*\).*/\1/p'; }

# is_at_least VERSION OTHER: by the precedence of semantic versions.
is_at_least() {
    awk -v first="$1" -v second="$2" 'BEGIN {
        m = split(first, a, /[.-]/)
        n = split(second, b, /[.-]/)
        for (i = 1; i <= m && i <= n; i++) if (a[i] != b[i]) exit (a[i] < b[i])
        exit (m == 3 || n == 3 ? m > n : m < n)
    }'
}

# Like download_sampan, but if the URL has another release by now, takes that one.
download_current_sampan() {
    asset=sampan-linux-$arch.gz
    own_checksum=$(release_checksum "$asset")
    if [ -z "$own_checksum" ] || { [ -n "$here" ] && [ -f "$here/$asset" ] && has_checksum "$here/$asset" "$own_checksum"; }; then
        download_sampan
        return
    fi
    say "downloading $release_url/$asset"
    download "$release_url/$asset" "$work/$asset" || fail "cannot download $asset; nothing was done"
    has_checksum "$work/$asset" "$own_checksum" || adopt_current_release
    binary=$work/sampan-linux-$arch
    gzip -d "$work/$asset" || fail "cannot unpack $asset in $work: set TMPDIR; nothing was done"
    chmod 755 "$binary"
}

# Replaces this script's checksums by those at its URL, which must cover the downloaded $asset.
adopt_current_release() {
    download "$release_url/SHA256SUMS" "$work/SHA256SUMS" ||
        fail "$asset is not that of this script's release, and $release_url/SHA256SUMS cannot be downloaded; nothing was done"
    release_sums=$(tr -d '\r' <"$work/SHA256SUMS")
    checksum=$(release_checksum "$asset")
    has_checksum "$work/$asset" "${checksum:-none}" ||
        fail "$asset does not match its SHA-256 checksum: the download is truncated or corrupt; nothing was done"

    say "this script's release is no longer at $release_url: installing the one that is there now"
    # An empty file refuses every release.
    keys=$(read_optional /etc/sampan/release.pub) || fail "cannot read /etc/sampan/release.pub; nothing was done"
    if [ -n "$keys" ]; then
        # The machine's keys may have been rotated since this script was made.
        unset SAMPAN_RELEASE_KEY
    else
        keys=${SAMPAN_RELEASE_KEY:-}
    fi
    if [ -z "$keys" ]; then
        say "warning: neither this machine nor this script has a release key, so only the release's own checksums were checked" >&2
        return
    fi
    download "$release_url/SHA256SUMS.minisig" "$work/SHA256SUMS.minisig" ||
        fail "cannot download SHA256SUMS.minisig, and this machine accepts only signed releases; nothing was done"
    verify_signature || fail "the release at $release_url is not accepted; nothing was done"
    say "the release's signature is valid"
}

# Checks $work/SHA256SUMS against $keys, with a program that was on the machine before.
verify_signature() {
    # An executable that a power cut has emptied succeeds at everything.
    if [ -n "$(version_of "$installed")" ]; then
        SAMPAN_RELEASE_KEY=$keys "$installed" upgrade --verify-signature "$work" 2>"$work/verdict" && return
        # 2 is a usage error: that version lacks the option.
        [ $? = 2 ] || { cat "$work/verdict" >&2 && return 1; }
    fi
    has minisign || fail "checking the release's signature needs minisign: install it, or download $release_url/k3s.sh again; nothing was done"
    for key in $(printf '%s\n' "$keys" | grep -v '^[[:space:]]*#' | grep -o 'RW[A-Za-z0-9+/]\{54\}'); do
        minisign -V -q -P "$key" -m "$work/SHA256SUMS" 2>/dev/null && return
    done
    say "its signature is not valid for any known key" >&2
    return 1
}

# Refuses an older $binary, and keeps the installed executable for restore_service.
prepare_upgrade() {
    [ -n "$installed" ] || return 0
    if is_absent "$installed"; then
        say "warning: $installed is missing, so this release is installed whatever its version was" >&2
        return
    fi
    old=$(version_of "$installed")
    new=$(version_of "$binary")
    [ -n "$old" ] || fail "$installed does not tell its version, which may be newer: to replace it, move it aside; nothing was done"
    if [ -z "$new" ] || ! is_at_least "$new" "$old"; then
        fail "version ${new:-unknown} would replace the newer $old: to go back, run \`sampan upgrade --allow-downgrade\`; nothing was done"
    fi
    as_root ln "$installed" "$previous" 2>/dev/null ||
        say "warning: cannot create $previous, so a failure cannot put version $old back" >&2
}

is_running() {
    case $manager in
    systemd) systemctl is-active --quiet "$service" ;;
    openrc) as_root rc-service -q sampan status ;;
    *) grep -qs sampan "/proc/$(cat /run/sampan.pid 2>/dev/null || echo none)/cmdline" ;;
    esac
}

# A node that has never started may still lack its configuration, and would found a cluster without it.
has_run() {
    as_root test -e "$(installed_value data-dir)/lock" && return
    [ "$manager" = systemd ] && systemctl show -p ExecMainStartTimestampMonotonic "$service" | grep -q '=[1-9]'
}

start_service() {
    case $manager in
    systemd) as_root systemctl daemon-reload && as_root systemctl restart --no-block "$service" ;;
    openrc) as_root rc-service sampan restart ;;
    *) as_root env -i PATH="$PATH" "$installed" install ;;
    esac
}

# After a failure, the playbook ends and would leave the service stopped.
restore_service() {
    service=$(installed_value k3s-service)
    manager=$(installed_value service)
    if [ -z "$service" ] || is_running || ! has_run; then return; fi
    if [ -e "$previous" ] && ! cmp -s "$previous" "$installed"; then as_root mv -f "$previous" "$installed"; fi
    # The owner has turned it off.
    [ "$manager" != systemd ] || systemctl is-enabled --quiet "$service" || return
    old=$(version_of "$installed")
    if start_service && [ -n "$old" ]; then
        say "the upgrade failed, so version $old was started again" >&2
    else
        say "the upgrade failed, and $service cannot be started again: see \`sampan check\`" >&2
    fi
}

remove_previous() { [ ! -e "$previous" ] || as_root rm -f "$previous"; }

k3s_main() {
    # A playbook that sets no variable and writes no file shows no sign of k3s, so its URL has to.
    export INSTALL_K3S_EXEC="${INSTALL_K3S_EXEC:-}"
    read_installation
    previous=${installed%/*}/.sampan-previous
    remove_previous

    # This shell outlives an interrupted main. A condition around main would turn off its `set -e`.
    set +e
    trap : HUP INT TERM
    (main "$@")
    status=$?
    [ "$status" = 0 ] || [ -z "$installed" ] || restore_service
    remove_previous
    return "$status"
}
