#!/bin/sh
# What the scenarios' scripts can call, on the node, on the LAN and in a container.

fetch() { timeout 3 busybox wget -qO- "$1" 2>/dev/null; }

# get URL: the page, waiting for a server that is still starting.
get() {
    deadline=$(($(date +%s) + 60))
    until fetch "$1"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo unreachable && return; }
        sleep 0.5
    done
}

# try URL: the page or `unreachable`, at the first attempt.
try() { fetch "$1" || echo unreachable; }

# lookup NAME: whether the C library finds an address.
lookup() { if /usr/bin/getent ahostsv4 "$1" >/dev/null; then echo found; else echo unknown; fi; }

# can COMMAND...: whether it succeeds.
can() { if "$@" >/dev/null 2>&1; then echo yes; else echo no; fi; }
