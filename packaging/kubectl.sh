#!/bin/sh
# Runs the real kubectl, with the server's kubeconfig if the caller has none.
# shellcheck disable=SC2154 # the installer sets program, kubeconfig and copy_command above this text

if [ -n "${KUBECONFIG:-}" ] || [ -s "${HOME:-}/.kube/config" ]; then exec "$program" "$@"; fi
for word; do
    case $word in
    --) break ;;
    # Our kubeconfig's CA and credentials would not fit a server that the caller names.
    --kubeconfig | --kubeconfig=* | --server | --server=* | -s | -s?*) exec "$program" "$@" ;;
    esac
done
if [ -r "$kubeconfig" ]; then KUBECONFIG=$kubeconfig exec "$program" "$@"; fi

# Some commands need no cluster. The others would send their request to whatever listens at localhost:8080.
KUBERNETES_MASTER=${KUBERNETES_MASTER:-http://127.0.0.1:0} "$program" "$@" && exit
status=$?
if [ "$(id -u)" = 0 ]; then
    printf '\nThere is no kubeconfig: %s exists only on a server that has started.\n' "$kubeconfig" >&2
else
    printf '\nYou have no kubeconfig. On a server, use sudo, or make a private copy:\n  %s\n' "$copy_command" >&2
fi
exit "$status"
