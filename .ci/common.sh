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

failed_steps=0
trap '((failed_steps == 0)) || exit 1' EXIT

# Runs a command under a heading, and prints how long it took. Arguments: the heading, then the command.
# If it fails, the stage continues, and fails at its end.
step() {
    local began=$SECONDS status
    echo "-- $1"
    # Testing the status with || would turn off -e inside a function.
    set +e
    (set -e && "${@:2}")
    status=$?
    set -e
    echo "-- $1: $((SECONDS - began)) s"
    ((status != 77)) || exit 77
    if ((status != 0)); then
        echo "failed step: $1"
        failed_steps=$((failed_steps + 1))
    fi
}

# A stage with "# part:" lines gets the name of one of them as its argument, or else runs in full.
chosen_part=${1:-}

# Succeeds if this run of the stage includes the named part.
runs_part() {
    [ -z "$chosen_part" ] || [ "$chosen_part" = "$1" ]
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
    pkg-config --exists libibverbs librdmacm 2>/dev/null && compgen -G '/usr/lib/llvm-*/lib/libclang.so*' >/dev/null
}

# Succeeds if the feature `verbs` can be built, after installing what it needs.
ensure_verbs() {
    has_verbs || apt_install libibverbs-dev librdmacm-dev libclang-dev pkg-config
    has_verbs
}

# Builds target/debug/seam-agent and seamctl. After `cargo test` there is nothing left to do.
build_programs() {
    cargo build --locked --quiet --bins
}

# Gives all stages that need optimised code the features of the RDMA stage, so that they share one build.
share_release_build() {
    if ensure_verbs; then export SEAM_FEATURES=nixl,ucx,verbs; else export SEAM_FEATURES=default; fi
}

# Prints the directories with the stored programs of releases. The argument is a pattern for their short commits.
stored_releases() {
    { compgen -G "shared/released/$1/" || compgen -G "../shared/released/$1/" || true; } | sort
}

# Builds the programs of a commit, unless an earlier run has. Arguments: the commit, then the programs' directory.
build_release() {
    local sources=$2.build
    [ ! -d "$2" ] || return 0
    if ! git cat-file -e "$1^{commit}" 2>/dev/null; then
        echo "the release's commit $1 is not in this clone; run: git fetch --unshallow"
        return 1
    fi
    echo "-- building the programs of $1"
    mkdir -p "$sources/programs"
    git archive "$1" | tar -x -C "$sources"
    # In the project's target directory, this build would replace today's programs.
    (cd "$sources" && SEAM_COMMIT=$1 CARGO_INCREMENTAL=0 cargo build --locked --quiet --bins --target-dir target)
    mv "$sources"/target/debug/{seam-agent,seamctl} "$sources/programs"
    mv "$sources/programs" "$2"
    rm -rf "$sources"
}

# Runs today's programs with those of earlier releases. Each argument is the directory of one release's programs.
check_releases() {
    local folder
    ensure python3 python3 || skip_stage "python3 is not installed"
    build_programs
    for folder; do
        step "one mesh with $(basename "$folder")" testbed/releases/run "$folder"
        step "gateways and ranked engines with $(basename "$folder")" testbed/releases/ranks "$folder"
        step "upgrade from $(basename "$folder"), and rollback" testbed/releases/upgrade "$folder"
    done
}
