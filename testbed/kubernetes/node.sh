# shellcheck shell=bash
# A Debian host in a container, for tests that need a real kubelet or a real systemd. Source this file.
#
#   node_requirements                  Succeeds if this machine can run such a host; otherwise prints why not.
#   node_image                         Builds the image unless Docker has it, and sets NODE_IMAGE to its name. It has
#                                      systemd, sudo, curl, Python, containerd and the CNI plugins. The first call
#                                      downloads Debian's packages, and keeps the result in NODE_CACHE.
#   node_run NAME [OPTION...] IMAGE [COMMAND...]
#                                      Starts the container NAME in the background; the rest is as for `docker run`.
#   node_run_systemd NAME [OPTION...]  Starts NODE_IMAGE with systemd as PID 1, and waits until it has booted.
#   node_remove NAME                   Removes the container and its volumes, if it exists.
#   wait_for SECONDS COMMAND...        Retries the command until it succeeds. At the timeout, prints its last output
#                                      and fails.
#
# SEAM_KUBERNETES_DIR sets NODE_CACHE (default: ~/.cache/seam/kubernetes).

NODE_CACHE=${SEAM_KUBERNETES_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/seam/kubernetes}
# Bookworm's systemd and containerd still support cgroup v1.
NODE_SUITE=bookworm
NODE_PACKAGES=containerd,runc,containernetworking-plugins,iptables,conntrack,iproute2,catatonit,python3,curl,procps
NODE_PACKAGES+=,systemd,systemd-sysv,dbus,sudo
# Docker mounts a container's own cgroups read-only. Both systemd and the kubelet create groups below them.
# shellcheck disable=SC2016
NODE_UNLOCK_CGROUPS='for group in $(grep -E "^[^ ]+ [^ ]+ cgroup2? " /proc/mounts | cut -d" " -f2); do
    mount -o remount,bind,rw "$group"
done'

node_requirements() {
    if ! docker info >/dev/null 2>&1; then
        echo "no Docker Engine is running"
    elif [ "$(id -u)" -ne 0 ]; then
        echo "debootstrap needs root"
    elif ! command -v apt-get >/dev/null; then
        echo "apt-get is not installed"
    else
        return 0
    fi
    return 1
}

wait_for() {
    local limit=$1 deadline=$((SECONDS + $1)) output
    shift
    until output=$("$@" 2>&1); do
        if ((SECONDS >= deadline)); then
            printf 'timed out after %d s waiting for: %s\n%s\n' "$limit" "$*" "$output" >&2
            return 1
        fi
        sleep 0.5
    done
}

# Writes Debian's root file system to the archive that the argument names. Installs nothing on this machine.
node_bootstrap() (
    archive=$1
    work=$(mktemp -d "$NODE_CACHE/bootstrap.XXXXXX") || exit
    trap 'rm -rf --one-file-system "$work"' EXIT
    cd "$work" || exit
    {
        { apt-get download debootstrap || { apt-get update && apt-get download debootstrap; }; } &&
            dpkg-deb -x debootstrap_*.deb tool &&
            # In a mount namespace, so that an interrupted run leaves no mounts behind.
            DEBOOTSTRAP_DIR=$work/tool/usr/share/debootstrap unshare --mount tool/usr/sbin/debootstrap \
                --variant=minbase --include="$NODE_PACKAGES" "$NODE_SUITE" "$work/root"
    } >log 2>&1 || { echo "debootstrap failed:" && tail -n 20 log && exit 1; } >&2
    rm -f root/var/cache/apt/archives/*.deb root/var/lib/apt/lists/*_*
    : >root/etc/resolv.conf
    tar -C root -c -f root.tar . && mv root.tar "$archive"
)

node_image() {
    local version
    version=$NODE_SUITE-$(cksum <<<"$NODE_PACKAGES" | cut -d' ' -f1)
    NODE_IMAGE=seam-node:$version
    mkdir -p "$NODE_CACHE"
    (
        flock 9
        docker image inspect "$NODE_IMAGE" >/dev/null 2>&1 && exit
        [ -e "$NODE_CACHE/$version.tar" ] || node_bootstrap "$NODE_CACHE/$version.tar" || exit
        docker import "$NODE_CACHE/$version.tar" "$NODE_IMAGE" >/dev/null
    ) 9>"$NODE_CACHE/image.lock"
}

# The container has no network but loopback, and is not privileged: /proc/sys and /sys stay read-only, and it has
# none of this machine's devices.
node_run() {
    docker run --detach --name "$1" --network none --cgroupns private \
        --cap-add SYS_ADMIN --cap-add NET_ADMIN --cap-add SYS_PTRACE --cap-add DAC_READ_SEARCH \
        --security-opt seccomp=unconfined --security-opt apparmor=unconfined \
        --tmpfs /run:exec --tmpfs /tmp:exec "${@:2}" >/dev/null
}

# The masked units would configure the kernel, which the container shares with this machine, or are not needed.
node_run_systemd() {
    node_run "$@" --env container=docker --stop-signal SIGRTMIN+3 "$NODE_IMAGE" sh -ec "$NODE_UNLOCK_CGROUPS
        systemctl --quiet mask containerd.service systemd-sysctl.service systemd-modules-load.service \
            systemd-binfmt.service proc-sys-fs-binfmt_misc.automount sys-kernel-debug.mount sys-kernel-tracing.mount \
            sys-kernel-config.mount sys-fs-fuse-connections.mount dev-hugepages.mount systemd-pstore.service \
            getty.target timers.target
        exec /sbin/init" &&
        wait_for 120 docker exec "$1" systemctl is-system-running
}

node_remove() {
    ! docker container inspect "$1" >/dev/null 2>&1 || docker rm --force --volumes "$1" >/dev/null
}
