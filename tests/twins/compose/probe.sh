#!/bin/sh
# Prints what a container finds and reaches. It runs in the container's namespaces, and asks everything at once.
# Usage: probe NAME|URL...

page() { timeout 3 wget -qO- "$1" 2>/dev/null || echo nothing; }
# Only the C library's resolver reads /etc/hosts and the search domains, and `ping` prints its result.
address() { ping -c 1 -w 1 "$1" 2>/dev/null | sed -n '1s/.*(\(.*\)).*/\1/p'; }

echo "hostname=$(hostname)"
echo "domainname=$(cat /proc/sys/kernel/domainname)"
echo "interfaces=$(sed -n 's/^ *\(.*\):.*/\1/p' /proc/net/dev | sort | xargs)"
for setting in net/core/somaxconn net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range \
    net/ipv4/conf/all/src_valid_mark net/ipv4/ip_forward net/ipv6/conf/lo/disable_ipv6 kernel/shmmax; do
    echo "sysctl=$setting $(cat /proc/sys/$setting)"
done

echo "own-name=$(hostname -i >/dev/null 2>&1 && echo found || echo unknown)" &
for target; do
    case $target in
    http:*) echo "page=$target $(page "$target")" & ;;
    *) echo "address=$target $(address "$target")" & ;;
    esac
done
wait
