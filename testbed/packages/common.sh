# shellcheck shell=bash disable=SC2034
# Shared by the packaging scripts: the programs, their version, and the output directory.

packages=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
top=$(cd "$packages/../.." && pwd)
out=$top/target/packages
PROGRAMS=(seam-agent seamctl)
# The oldest C library that published programs run with: that of RHEL 8, and of the other routers' wheels.
GLIBC=2.28

# Cargo's options for the programs' features. Prebuilt programs may have any, unless SEAM_FEATURES names them.
# The backends load their libraries at run time, so the programs start without those.
if [ -n "${SEAM_BIN:-}" ] && [ -z "${SEAM_FEATURES:-}" ]; then
    FEATURES=(--all-features)
else
    FEATURES=(--features "${SEAM_FEATURES:-nixl,ucx,verbs}")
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

# Installs build tools from PyPI into target/NAME, and puts them on the PATH. Arguments: NAME, and a requirements file.
use_tools() {
    local tools=$top/target/$1 wanted=$2
    python3 -c 'import ensurepip' 2>/dev/null || fail "python3 with ensurepip is needed; Debian has it in the package python3-venv"
    if ! cmp -s "$wanted" "$tools/requirements.txt"; then
        python3 -m venv --clear "$tools"
        "$tools/bin/pip" install --quiet --disable-pip-version-check -r "$wanted" || fail "cannot install what $wanted names"
        cp "$wanted" "$tools/requirements.txt"
    fi
    export PATH=$tools/bin:$PATH PYTHONDONTWRITEBYTECODE=1
}

# Prints the oldest glibc that runs the programs in a directory, but none older than GLIBC.
glibc_of() {
    readelf --wide --version-info "${PROGRAMS[@]/#/$1/}" |
        sed -nE -e "1i $GLIBC" -e 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/; s/.*Name: GLIBC_([0-9.]+).*/\1/p' | sort -V | tail -n 1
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
