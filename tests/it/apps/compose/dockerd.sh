#!/bin/sh
# Runs dockerd under the first process of new mount and PID namespaces, so that all its containers end with that process.
# Usage: unshare --mount --pid --fork --mount-proc sh dockerd.sh DIRECTORY [OPTION...]
# DIRECTORY has its resolv.conf, and gets its socket and data.
set -eu
[ $$ = 1 ] || { echo "dockerd.sh: not in namespaces of its own" >&2; exit 1; }
directory=$1
shift

# Copies of other tests' mounts would keep those from going away. Some are gone already.
cut -d' ' -f2 /proc/self/mounts | grep -e ^/run/ -e ^/tmp/st | sort -r | xargs -r umount --lazy 2>/dev/null || true
mount -t tmpfs sampan-test /run
resolver=$(realpath -m /etc/resolv.conf)
case $resolver in /run/*) install -D /dev/null "$resolver" ;; esac
mount --bind "$directory/resolv.conf" "$resolver"
mount --make-rshared /

# With this variable, no AppArmor profile is loaded into the machine's kernel.
export container=sampan-test

# The containerd that dockerd would start writes to /opt.
cat >"$directory/containerd.toml" <<END
version = 2
root = "$directory/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
END
containerd --config="$directory/containerd.toml" --log-level=error &

echo '{}' >"$directory/daemon.json"
exec tini-static -- dockerd --config-file="$directory/daemon.json" --containerd=/run/containerd/containerd.sock \
    --data-root="$directory/data" --exec-root=/run/docker --pidfile="$directory/pid" --host="unix://$directory/socket" \
    --group=root --log-level=warn "$@"
