#!/bin/sh
# Runs the real crictl against this node's container runtime, unless the machine or the caller has configured another.
# shellcheck disable=SC2154 # the installer sets program and config above this text

if [ -z "${CRI_CONFIG_FILE:-}" ] && [ ! -e /etc/crictl.yaml ] && [ ! -e "${program%/*}/crictl.yaml" ] && [ -r "$config" ]; then
    export CRI_CONFIG_FILE="$config"
fi
exec "$program" "$@"
