# shellcheck shell=bash
# Builds or pulls the images of Seam and Prometheus. Sourced by compose.sh.

export SEAM_IMAGE=${SEAM_IMAGE:-seam:testbed} SEAM_PROFILE=${SEAM_PROFILE:-dev}
PUBLIC_PROMETHEUS=prom/prometheus:v2.53.4
LOCAL_PROMETHEUS=seam-prometheus:testbed

exists() { docker image inspect "$1" >/dev/null 2>&1; }

case ${SEAM_IMAGES:-} in
local) export SEAM_PROMETHEUS_IMAGE=${SEAM_PROMETHEUS_IMAGE:-$LOCAL_PROMETHEUS} ;;
'') if exists $LOCAL_PROMETHEUS; then export SEAM_PROMETHEUS_IMAGE=${SEAM_PROMETHEUS_IMAGE:-$LOCAL_PROMETHEUS}; fi ;;
public) ;;
*)
    say "SEAM_IMAGES: found $SEAM_IMAGES, allowed local or public"
    exit 2
    ;;
esac

# Rebuilds Seam's image, and gets that of Prometheus if it is missing.
images() {
    local began=$SECONDS
    build_seam
    ensure_prometheus
    say "the images took $((SECONDS - began)) s"
}

ensure_images() {
    if exists "$SEAM_IMAGE"; then
        say "using $SEAM_IMAGE of $(docker image inspect --format '{{.Created}}' "$SEAM_IMAGE") ($0 images rebuilds it)"
        ensure_prometheus
    else
        images
    fi
}

is_built_on_host() {
    [ -z "${SEAM_BIN:-}" ] || return 0
    case ${SEAM_IMAGES:-} in
    local) return 0 ;;
    public) return 1 ;;
    *) hash cargo apt-get python3 2>/dev/null ;;
    esac
}

build_seam() {
    if is_built_on_host; then
        say "building $SEAM_IMAGE from ${SEAM_BIN:-a $SEAM_PROFILE build} and the host's packages"
        # The default features need no RDMA headers, and reuse the result of a plain `cargo build`.
        [ -n "${SEAM_BIN:-}" ] || export SEAM_FEATURES=${SEAM_FEATURES:-default}
        ../packages/image --name "$SEAM_IMAGE" >&2
        return
    fi
    say "building $SEAM_IMAGE from a $SEAM_PROFILE build in Docker, which pulls Rust's image"
    if git -C ../.. diff --quiet HEAD -- src Cargo.toml Cargo.lock 2>/dev/null; then
        SEAM_COMMIT=$(git rev-parse HEAD)
        export SEAM_COMMIT
    fi
    compose build init
}

ensure_prometheus() {
    local image=${SEAM_PROMETHEUS_IMAGE:-$PUBLIC_PROMETHEUS}
    if exists "$image"; then return; fi
    if [ "$image" != $LOCAL_PROMETHEUS ]; then
        say "pulling $image"
        if docker pull --quiet "$image" >&2; then return; fi
        # Only the default image has a fallback.
        [ -z "${SEAM_IMAGES:-}${SEAM_PROMETHEUS_IMAGE:-}" ] || exit 1
    fi
    say "building $LOCAL_PROMETHEUS from the package prometheus"
    build_prometheus
    export SEAM_PROMETHEUS_IMAGE=$LOCAL_PROMETHEUS
}

build_prometheus() (
    # shellcheck source=testbed/packages/common.sh
    . ../packages/common.sh
    # shellcheck source=testbed/packages/rootfs.sh
    . ../packages/rootfs.sh
    make_work
    root=$work/root
    unpack prometheus
    # Some distributions have promtool in a package of its own.
    [ -e "$work/prometheus/usr/bin/promtool" ] || unpack promtool
    for program in "$work"/prom*/usr/bin/{prometheus,promtool}; do
        with_libraries "$root" "$program"
    done
    mkdir -p "$root/etc/prometheus"
    archive "$root" "$root.tar" prometheus
    import "$root.tar" $LOCAL_PROMETHEUS
)
