# Sourced by the scripts beside it: finds Seam's `programs`, and installs the engines into `folder`.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=${SEAM_BIN:-$here/../../target/debug}
folder=${SEAM_ENGINES_DIR:-$HOME/.cache/seam/engines}
# Three engines, and what the rest of the machine must keep.
NEEDED_GB=8

for program in seam-agent seamctl; do
    if [ ! -x "$programs/$program" ]; then
        echo "$programs/$program is not there: build it first, with cargo build, or name its folder in SEAM_BIN" >&2
        exit 2
    fi
done
free_gb=$(($(sed -n 's/^MemAvailable: *\([0-9]*\) kB$/\1/p' /proc/meminfo) >> 20))
if [ "$free_gb" -lt $NEEDED_GB ]; then
    echo "skipped: three engines need $NEEDED_GB GB of memory, and $free_gb are free"
    exit 77
fi
"$here/install" "$folder"
