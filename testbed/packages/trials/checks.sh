# shellcheck shell=sh
# What the trials share. They run in containers, some with no other shell than busybox's.
set -eu

# Arguments: what must hold, and the command that tells. What that says is shown only if it fails.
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

# Starts the agent with this command, and waits until it answers.
start_agent() {
    "$@" &
    agent=$!
    until seamctl status >/dev/null 2>&1; do
        kill -0 "$agent" 2>/dev/null || { echo "FAIL the agent has ended" && exit 1; }
        sleep 0.1
    done
    echo "ok   the agent answers seamctl status"
}

stop_agent() {
    kill "$agent"
    wait "$agent" || { echo "FAIL the agent ends with status $?" && exit 1; }
    echo "ok   it ends well when it is told to"
}

export RUST_LOG=warn
