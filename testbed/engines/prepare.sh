# shellcheck shell=bash
# Sourced by the scripts beside it: finds Seam's `programs`, and installs the engines into `folder`.
# A script may first set `packages` to another set that `install` knows. If it also runs on a newer release, it
# names that set in `newest`, and SEAM_ENGINE_RELEASE chooses between the two.
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=${SEAM_BIN:-$here/../../target/debug}
# Memory for three vLLM or four SGLang engines, plus a reserve for the rest of the machine.
if [ "${packages:=vllm}" = sglang ]; then
    folder=${SEAM_SGLANG_DIR:-$HOME/.cache/seam/sglang} needed_gb=10
else
    folder=${SEAM_ENGINES_DIR:-$HOME/.cache/seam/engines} needed_gb=8
fi

release=older
[ -z "${newest:-}" ] || release=${SEAM_ENGINE_RELEASE:-newest}
case $release in
newest | older) ;;
*)
    echo "SEAM_ENGINE_RELEASE: found '$release', allowed newest or older" >&2
    exit 2
    ;;
esac

for program in seam-agent seamctl; do
    if [ ! -x "$programs/$program" ]; then
        echo "$programs/$program is missing: run cargo build, or set SEAM_BIN to its directory" >&2
        exit 2
    fi
done
free_gb=$(($(sed -n 's/^MemAvailable: *\([0-9]*\) kB$/\1/p' /proc/meminfo) >> 20))
if [ "$free_gb" -lt $needed_gb ]; then
    echo "skipped: the engines need $needed_gb GB of memory, and $free_gb are free"
    exit 77
fi
if [ "$release" = newest ]; then
    "$here/install" "$folder" "$newest"
    PYTHONPATH=$(cd "$folder/$newest" && pwd)
    export PYTHONPATH
else
    "$here/install" "$folder" "$packages"
fi
