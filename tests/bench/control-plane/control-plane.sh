#!/bin/bash
# Sourced by measurements of one Sampan server and of upstream's control plane, in turn, on the loopback of a network
# namespace of their own. The arguments of the script are the executable and sampan-bench. Needs root, and kube-apiserver,
# etcd or kine, curl and openssl on PATH.
# Use etcd 3.5 or later: on 3.4.23 the watch measurement of kube-apiserver 1.34 does not finish.
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 SAMPAN SAMPAN-BENCH" >&2; exit 2; }
[ -n "${BENCH_ISOLATED:-}" ] || BENCH_ISOLATED=1 exec unshare --net "$0" "$@"
ip link set lo up
sampan=$(realpath "$1") bench=$(realpath "$2") work=$(mktemp -d)
trap 'stop; rm -rf "$work"' EXIT
cd "$work"
echo 'bench,admin,admin,"system:masters"' >tokens.csv

# on MEASUREMENT [NAME=VALUE...]: measures the processes that are running.
on() { "$bench" "$@" --server https://127.0.0.1:6443 --ca "$ca" --token bench "pid=$pids"; }
ready() {
    for _ in $(seq 600); do
        curl -fsk -o /dev/null -H 'Authorization: Bearer bench' https://127.0.0.1:6443/readyz && return
        sleep 0.2
    done
    tail ./*.log >&2
    exit 1
}
stop() {
    jobs -p | xargs -r kill -9 2>/dev/null || true
    wait 2>/dev/null || true
}

# start_sampan OPTION...
start_sampan() {
    echo "== Sampan"
    "$sampan" server "$@" --disable-agent --data-dir="$work/s" --bind-address=127.0.0.1 \
        --write-kubeconfig="$work/kubeconfig" --kube-apiserver-arg=token-auth-file="$work/tokens.csv" >s.log 2>&1 &
    ca=s/server/tls/server-ca.crt pids=$!
    ready
}

# start_upstream STORE: etcd, or kine, which is k3s's default. kine uses SQLite, and does not sync each commit.
start_upstream() {
    echo "== $(kube-apiserver --version), $("$1" --version | sed -n 1p)"
    openssl genrsa -out service.key 2048 2>/dev/null
    if [ "$1" = kine ]; then
        kine --listen-address 127.0.0.1:2379 --metrics-bind-address 0 >e.log 2>&1 &
    else
        etcd --data-dir e --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 >e.log 2>&1 &
    fi
    ca=k/apiserver.crt pids=$!
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 192.0.2.1 --cert-dir k \
        --token-auth-file tokens.csv --authorization-mode Node,RBAC --service-cluster-ip-range 10.43.0.0/16 \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file service.key \
        --service-account-signing-key-file service.key >k.log 2>&1 &
    pids+=,$!
    ready
}
