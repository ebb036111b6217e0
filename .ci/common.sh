# shellcheck shell=bash
# Sourced by every stage: moves to the project's root, sets up the environment, and defines shared helpers.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
# The scripts under testbed/ look for the programs in target/.
unset CARGO_TARGET_DIR
# A CI machine builds everything once, and incremental state takes gigabytes.
[ -z "${CI:-}" ] || export CARGO_INCREMENTAL=0

# Recorded request traces, if they are in or beside the project.
for folder in shared/traces ../shared/traces; do
    if [ -z "${SEAM_TRACE_DIR:-}" ] && [ -d "$folder" ]; then
        SEAM_TRACE_DIR=$(cd "$folder" && pwd)
        export SEAM_TRACE_DIR
    fi
done

# Runs a command under a heading, and prints how long it took. Arguments: the heading, then the command.
step() {
    local began=$SECONDS
    echo "-- $1"
    "${@:2}"
    echo "-- $1: $((SECONDS - began)) s"
}

# Reports a check that this machine cannot run. .ci/run repeats these lines in its summary.
skip_step() {
    echo "skipped: $1"
}

# Ends a stage that this machine cannot run at all.
skip_stage() {
    skip_step "$1"
    exit 77
}

# Installs Debian packages if it can. The caller checks whether that worked.
apt_install() {
    local sudo=()
    command -v apt-get >/dev/null || return 0
    [ "$(id -u)" -eq 0 ] || sudo=(sudo -n)
    { "${sudo[@]}" apt-get update -qq && "${sudo[@]}" apt-get install -y -qq --no-install-recommends "$@"; } \
        >/dev/null 2>&1 || true
}

# Succeeds if a program is installed, or could be. Arguments: the program, then its Debian packages.
ensure() {
    command -v "$1" >/dev/null || apt_install "${@:2}"
    command -v "$1" >/dev/null
}

# Succeeds if Python with pip and venv is installed, or could be.
ensure_python() {
    python3 -c 'import ensurepip, pip' 2>/dev/null || apt_install python3 python3-pip python3-venv
    python3 -c 'import ensurepip, pip' 2>/dev/null
}

has_verbs() {
    pkg-config --exists libibverbs librdmacm 2>/dev/null && compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null
}

# Succeeds if the feature `verbs` can be built, after installing what it needs.
ensure_verbs() {
    has_verbs || apt_install libibverbs-dev librdmacm-dev libclang-dev pkg-config
    has_verbs
}

# Builds target/debug/seam-agent and seamctl. After `cargo test` there is nothing left to do.
build_programs() {
    step "debug build" cargo build --locked --quiet --bins
}

# Gives all stages that need optimised code the features of the RDMA stage, so that they share one build.
share_release_build() {
    if ensure_verbs; then export SEAM_FEATURES=verbs; else export SEAM_FEATURES=default; fi
}
