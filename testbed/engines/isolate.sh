# shellcheck shell=bash
# Sourced by scripts whose servers listen on every address or on fixed ports. Sets `isolated` to the prefix that runs a
# command in a new network namespace with only loopback, or exits with status 77.
isolated=(unshare --net)
[ "$(id -u)" -eq 0 ] || isolated+=(--map-root-user)
# shellcheck disable=SC2016 # The inner shell expands them.
isolated+=(sh -c 'PATH=$PATH:/sbin:/usr/sbin ip link set lo up && exec "$@"' sh)
if ! "${isolated[@]}" true 2>/dev/null; then
    echo "skipped: the engines need a network namespace, and unshare and ip cannot set one up here"
    exit 77
fi
