# shellcheck shell=bash
# Sourced after ../isolate.sh. Exits with status 77 unless the kernel has what network.py and faults.py use.
export PATH=$PATH:/sbin:/usr/sbin
# shellcheck disable=SC2154 # isolate.sh sets it.
if ! "${isolated[@]}" sh -ec '
    ip link add name kv type bridge
    ip link add name a master kv type veth peer name b
    tc qdisc add dev a root handle 1: tbf rate 1mbit burst 64kb limit 1mb
    tc qdisc add dev a parent 1:1 handle 2: htb
    tc filter add dev a parent 2: protocol ip u32 match ip protocol 6 0xff flowid 2:1
    nft add table bridge faults
    unshare --net --mount mount -t sysfs sysfs /sys' 2>/dev/null; then
    echo "skipped: the KV network needs ip, tc and nft, and a kernel with bridge, veth, tbf, htb, u32 and nf_tables"
    exit 77
fi
