# shellcheck shell=sh
# Helpers for the trials. They run in containers, some of which have only busybox's shell.
set -eu

# Arguments: a description, and the command that checks it. The command's output is shown only on failure.
check() {
    what=$1
    shift
    if said=$("$@" 2>&1); then
        echo "ok   $what"
    else
        printf 'FAIL %s\n%s\n' "$what" "$said"
        exit 1
    fi
}

# Arguments: a text, and the command that must print it.
prints() {
    wanted=$1
    shift
    found=$("$@")
    [ "$found" = "$wanted" ] || { printf 'wanted: %s\nfound: %s\n' "$wanted" "$found" && false; }
}

# Succeeds if a directory has the licence texts of the standard library and of every crate in /crates.
has_licences() {
    [ -s /crates ] && [ -s "$1/RUST-STD-COPYRIGHT.html" ] || return
    # shellcheck disable=SC2016
    with_text=$(awk '/^==== / { crate = $2 " " $3 } /^---- / { print crate }' "$1/THIRD-PARTY-LICENSES.txt")
    while read -r crate; do
        echo "$with_text" | grep -qxF "$crate" || { echo "no licence text for $crate" && return 1; }
    done </crates
    # The text of foca's licence, and that of the C code inside libmimalloc-sys.
    grep 'Mozilla Public License Version 2.0' "$1/THIRD-PARTY-LICENSES.txt" &&
        grep 'Microsoft Corporation, Daan Leijen' "$1/THIRD-PARTY-LICENSES.txt"
}

# Prints what the Debian package has left on this system.
leftovers() {
    find / /run /tmp /dev/shm -xdev -name '*seam*' ! -path /seam.deb
    getent passwd seam || true
    getent group seam || true
}

# Starts the agent with this command, and waits until it responds.
start_agent() {
    "$@" &
    agent=$!
    until seamctl status >/dev/null 2>&1; do
        kill -0 "$agent" 2>/dev/null || { echo "FAIL the agent has exited" && exit 1; }
        sleep 0.1
    done
    echo "ok   the agent answers seamctl status"
}

stop_agent() {
    kill "$agent"
    wait "$agent" || { echo "FAIL the agent exited with status $?" && exit 1; }
    echo "ok   it exits cleanly on SIGTERM"
}

export RUST_LOG=warn
