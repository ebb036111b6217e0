# shellcheck shell=bash disable=SC2034
# Shared by the packaging scripts: the programs, their version, and the output directory.

packages=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
top=$(cd "$packages/../.." && pwd)
out=$top/target/packages
PROGRAMS=(seam-agent seamctl)

# Cargo's options for the programs' features. Prebuilt programs may have any, unless SEAM_FEATURES names them.
if [ -n "${SEAM_BIN:-}" ] && [ -z "${SEAM_FEATURES:-}" ]; then
    FEATURES=(--all-features)
else
    FEATURES=(--features "${SEAM_FEATURES:-default}")
fi

# A package must not depend on the builder's umask.
umask 022
export LC_ALL=C.UTF-8

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# Arguments: a program, and the Debian package that has it.
need() {
    command -v "$1" >/dev/null || fail "$1 is not installed; Debian has it in the package $2"
}

# Sets `work` to a directory that is removed when the script ends.
make_work() {
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
}

# Puts both programs into a directory, stripped, and sets `version` to theirs.
take_programs() {
    local into=$1 from=${SEAM_BIN:-} profile=${SEAM_PROFILE:-dist} program
    need strip binutils
    if [ -z "$from" ]; then
        command -v cargo >/dev/null || fail "cargo is not installed, and SEAM_BIN names no folder with the programs"
        (cd "$top" && cargo build --locked --profile "$profile" "${FEATURES[@]}" --bins --target-dir target)
        from=$top/target/${profile/#dev/debug}
    fi
    mkdir -p "$into"
    for program in "${PROGRAMS[@]}"; do
        [ -x "$from/$program" ] || fail "there is no program $program in $from"
        strip --remove-section=.comment -o "$into/$program" "$from/$program"
    done
    version=$(version_of "$into/seamctl")
    [ "$(version_of "$into/seam-agent")" = "$version" ] || fail "the programs in $from have different versions"
}

# Writes the licence texts of what the programs link statically into a directory.
take_licences() {
    need python3 python3
    command -v cargo >/dev/null || fail "cargo is not installed; it is needed to find the licences of the crates"
    python3 -B "$packages/licences.py" "$1" "${FEATURES[@]}" || fail "cannot collect the licence texts"
}

# Extracts 0.2.0 from "seamctl 0.2.0+bf8f689b4abb".
version_of() {
    "$1" --version | sed 's/^[^ ]* //; s/+.*//'
}

# Arguments: what was made, and its size in bytes.
report() {
    printf '%s  %d.%d MB\n' "$1" $(($2 / 1000000)) $(($2 / 100000 % 10))
}

report_file() {
    report "$(realpath --relative-base=. "$1")" "$(stat -c %s "$1")"
}
