# shellcheck shell=bash disable=SC2154
# Builds container images from files, without a registry or a base image. Sourced after common.sh.

IMAGE_USER=10001

# Writes the files of Seam's image to the archive named by the argument. Sets `version`.
seam_rootfs() {
    local root=$work/seam program
    take_programs "$work/programs"
    for program in "${PROGRAMS[@]}"; do
        with_libraries "$root" "$work/programs/$program"
    done
    with_verbs "$root"
    with_name_lookup "$root"
    with_ca_certificates "$root"
    with_shell "$root"
    printf '%s\n' root:x:0:0::/:/bin/sh "seam:x:$IMAGE_USER:$IMAGE_USER::/var/lib/seam:/bin/sh" >"$root/etc/passwd"
    printf '%s\n' root:x:0: "seam:x:$IMAGE_USER:" >"$root/etc/group"
    with_licences "$root"
    archive "$root" "$1" etc/seam var/lib/seam
}

# Copies a program and its shared libraries into an image's root directory.
with_libraries() {
    local root=$1 program=$2 directory=${3:-/usr/bin} library
    install -D "$program" "$root$directory/${program##*/}"
    for library in $(libraries "$program"); do
        install -D "$library" "$root$library"
    done
}

libraries() {
    # ldd fails for a statically linked program.
    ldd "$1" | grep -o '/[^ ]*' || true
}

# Probes over RDMA need libibverbs and its drivers, which are loaded at run time. They are taken from this machine.
with_verbs() {
    local root=$1 driver file
    compgen -G '/etc/libibverbs.d/*.driver' >/dev/null || {
        echo "the image cannot probe over RDMA, because ibverbs-providers is not installed here" >&2
        return
    }
    for driver in /usr/lib/*/libibverbs/*.so; do
        for file in "$driver" $(libraries "$driver"); do
            [ -e "$root$file" ] || install -D "$file" "$root$file"
        done
    done
    install -D -m 644 -t "$root/etc/libibverbs.d" /etc/libibverbs.d/*.driver
}

# Before 2.34, glibc loads its /etc/hosts and DNS modules at run time, so ldd does not list them.
with_name_lookup() {
    local root=$1 libc library
    libc=$(libraries "$root/usr/bin/seamctl" | grep '/libc\.so') || fail "the programs are not linked with glibc"
    for library in "${libc%/*}"/lib{nss_files,nss_dns,resolv}.so.2; do
        [ ! -e "$library" ] || install -D "$library" "$root$library"
    done
    mkdir -p "$root/etc"
    printf '%s\n' 'passwd: files' 'group: files' 'hosts: files dns' >"$root/etc/nsswitch.conf"
}

# Adds the public CAs. This machine's own list is not used, as it may include private CAs.
with_ca_certificates() {
    local root=$1
    unpack ca-certificates
    mkdir -p "$root/etc/ssl/certs"
    awk 1 "$work"/ca-certificates/usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
}

# Health checks, and the scripts that write configurations under Compose and Kubernetes, run in this image.
# This busybox shares the programs' C library. Unlike the static one, its shell finds only applets that have a link.
with_shell() {
    local root=$1 program
    unpack busybox
    with_libraries "$root" "$(find "$work/busybox" -type f -path '*/bin/busybox')" /bin
    for program in $("$root/bin/busybox" --list); do
        [ -e "$root/bin/$program" ] || ln -s busybox "$root/bin/$program"
    done
}

# Adds the licences of Seam, of its crates, and of the Debian packages that the image's other files come from.
# DEBIAN-SOURCES.txt names the source of each such package, which the GPL and the LGPL ask for.
with_licences() {
    local root=$1 docs=$1/usr/share/doc library package licence
    # shellcheck disable=SC2016
    local format='${Package}: ${source:Package} ${source:Version}\n'
    take_licences "$docs/seam"
    install -m 644 "$top/LICENSE" "$docs/seam/LICENSE"
    {
        for package in ca-certificates busybox; do
            install -D -m 644 {"$work/$package","$root"}"/usr/share/doc/$package/copyright"
            dpkg-deb --show --showformat="$format" "$work/$package"_*.deb
        done
        while read -r library; do
            package=$(package_of "$library") || fail "$library is from no Debian package, so its licence is unknown"
            install -D -m 644 {,"$root"}"/usr/share/doc/${package%:*}/copyright"
            dpkg-query --show --showformat="$format" "$package"
        done < <(find "$root" -type f -name '*.so*' -printf '/%P\n')
    } >"$work/sources"
    sort -u "$work/sources" >"$docs/seam/DEBIAN-SOURCES.txt"
    # Debian's copyright files refer to these instead of quoting them.
    for licence in /usr/share/common-licenses/*; do
        if grep -qwF "$licence" "$docs"/*/copyright; then install -D -m 644 "$licence" "$root$licence"; fi
    done
}

# Prints the installed package that has a file. With a merged /usr, dpkg knows a file by only one of its two paths.
package_of() {
    local real
    real=$(realpath "$1")
    { dpkg-query --search "$real" || dpkg-query --search "${real#/usr}"; } 2>/dev/null |
        sed -n '/^diversion /!s/: .*//p' | grep .
}

# Unpacks the newest version of a Debian package into $work/NAME, without installing it. Fetches missing package lists,
# which requires root.
unpack() {
    local name=$1
    (cd "$work" &&
        { apt-get download "$name" || { apt-get update && apt-get download "$name"; }; } >/dev/null 2>&1 &&
        dpkg-deb -x "$name"_*.deb "$name") ||
        fail "cannot get Debian's package $name (apt-get update, apt-get download $name)"
}

# Arguments: a directory, the archive to create, and the subdirectories that the user owns. Root owns the rest.
archive() {
    local root=$1 tar=$2
    shift 2
    install -d -m 1777 "$root/tmp"
    (cd "$root" && mkdir -p "$@")
    tar -C "$root" --numeric-owner --owner=0 --group=0 --anchored "${@/#/--exclude=./}" -c -f "$tar" .
    tar -C "$root" --numeric-owner --owner=$IMAGE_USER --group=$IMAGE_USER -r -f "$tar" "$@"
}

# Arguments: an archive, the name of the image to make of it, and further options of `docker import`.
import() {
    docker import --change "USER $IMAGE_USER:$IMAGE_USER" --change 'ENV PATH=/usr/bin:/bin' "${@:3}" "$1" "$2" >/dev/null
}
