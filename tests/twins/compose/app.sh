#!/bin/sh
# The program of every service. It notes what happens to it in its log, and in a journal wherever it can write one.
# Usage: app [once] [WORD...]
# shellcheck disable=SC2153 # the project sets the variables
name=${TWIN#*/}
places="/state /data /shared /srv/files /var/lib/db /cache /dev/shm"

say() { echo "$name: $*"; }
note() {
    say "$@"
    for place in $places; do echo "$*" >>"$place/$name.journal"; done 2>/dev/null
}
can() { if "$@" >/dev/null 2>&1; then echo yes; else echo no; fi; }
reaches() { can timeout 5 wget -qO- "$1"; }

if [ "${1:-}" = once ]; then
    sleep 1
    echo "done" 2>/dev/null >/shared/task.done
    say "done"
    exit
fi

# It needs STOP_SECONDS to save its data. The twin creates /dev/ordered when its dependency is to outlast it.
stop() {
    note "got $1"
    sleep "${STOP_SECONDS:-0}"
    [ -z "${AWAITS:-}" ] || [ ! -e /dev/ordered ] || note "at the end, $AWAITS answers: $(reaches "$AWAITS:8080")"
    note saved
    exit 0
}
# shellcheck disable=SC2064 # each trap names its own signal
for signal in TERM INT QUIT USR1; do trap "stop $signal" $signal; done
trap 'note crashed; exit 1' USR2
trap 'note finished; exit 0' ALRM

# Only a container's first start is in the order of `depends_on`. One that cannot write its journal does not know which that is.
if [ ! -e "/state/$name.journal" ] && true 2>/dev/null >>"/state/$name.journal"; then
    [ -z "${AWAITS:-}" ] || say "at first, $AWAITS answers: $(reaches "$AWAITS:8080")"
    [ -z "${AWAITS_TASK:-}" ] || say "at first, the task is done: $(can test -e /shared/task.done)"
fi
note "started $(cat /version) with ${SETTING:-nothing}"
say "to stderr" >&2
[ -z "${LONG_LINE:-}" ] || printf '%s: %040000d\n' "$name" 0
say "the LAN answers: $(reaches "$LAN:8080")"

# A VPN fails if its interface exists, and a database if its lock does.
[ -z "${VPN:-}" ] || say "made its interface: $(can ip link add tunnel type bridge)"
say "took its lock: $(can mkdir "/dev/shm/$name.lock")"

sleep "${START_SECONDS:-0}"
httpd -f -h /site -p "${LISTEN:-8080}" &
# The twin knows a serving app by this child.
sleep 99999 &
wait $!
