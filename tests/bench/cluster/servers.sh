#!/bin/bash
# Sourced by measurements that need whole servers: each runs with its node in a network namespace, on a bridge with no
# way out. The first argument of the script is the executable. Needs root, kubectl, busybox and containerd.
set -euo pipefail
[ -n "${BENCH_ISOLATED:-}" ] || BENCH_ISOLATED=1 exec unshare --net "$0" "$@"
sampan=$(realpath "$1") work=$(mktemp -d)
"$(dirname "$0")/../../../packaging/web-image.sh" >"$work/web.tar"
cd "$work"
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
export KUBECONFIG=$work/kubeconfig HOME=$work
declare -a machine pid
printf '%s\n' 'link set lo up' 'link add lan type bridge' 'addr add 10.97.1.100/24 dev lan' 'link set lan up' | ip -batch -

on() { nsenter --net --target "${machine[$1]}" "${@:2}"; }
stop() { kill "${pid[$1]}" && tail --pid="${pid[$1]}" -f /dev/null; }
finish() {
    for n in "${!machine[@]}"; do stop "$n" & done 2>/dev/null
    for n in "${!machine[@]}"; do
        tail --pid="${pid[$n]}" -f /dev/null
        on "$n" "$sampan" uninstall --purge --data-dir "$work/s$n/data" </dev/null >/dev/null || return
        ! mountpoint -q "s$n" || umount "s$n"
        kill "${machine[$n]}"
    done
    rm -rf "$work"
}
trap finish EXIT

connect() {
    unshare --net sleep infinity &
    machine[$1]=$!
    until [ "$(readlink "/proc/$!/ns/net")" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.1; done
    ip link add "port$1" master lan up type veth peer name eth0 netns $!
    printf '%s\n' 'link set lo up' "addr add 10.97.1.$1/24 dev eth0" 'link set eth0 up' | on "$1" ip -batch -
    mkdir -p "s$1/data/agent/images"
    cp web.tar "s$1/data/agent/images"
}

# start N OPTION...: starts server sN and waits for its node.
start() {
    [ -n "${machine[$1]:-}" ] || connect "$1"
    nsenter --net --target "${machine[$1]}" "$sampan" server "${@:2}" --token=bench --node-name="s$1" --data-dir="$work/s$1/data" \
        --write-kubeconfig="$work/kubeconfig$1" --kubelet-arg="pod-logs-dir=$work/s$1-logs" >>"s$1.log" 2>&1 &
    pid[$1]=$!
    for _ in $(seq 200); do
        sed "s/127.0.0.1/10.97.1.$1/" "kubeconfig$1" >kubeconfig 2>/dev/null &&
            kubectl wait --for=condition=Ready "node/s$1" --timeout=1s >/dev/null 2>&1 && return
        sleep 0.5
    done
    tail "s$1.log" >&2
    exit 1
}

member() { if [ "$1" = 1 ]; then start 1 --cluster-init; else start "$1" --server=https://10.97.1.1:6443; fi; }

# private PID...: their anonymous memory in MiB.
private() { for one in "$@"; do cat "/proc/$one/status"; done | awk '/^RssAnon:/ { sum += $2 } END { printf "%.1f", sum / 1024 }'; }

# deployment NAMESPACE REPLICAS
deployment() {
    cat <<YAML
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: $1}, spec: {replicas: $2,
  selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}},
  spec: {terminationGracePeriodSeconds: 1, containers: [{name: web, image: 'sampan.test/web:1'}]}}}}
YAML
}
