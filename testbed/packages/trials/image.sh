# shellcheck shell=sh
# Runs inside the image, with a read-only root. The argument is the image's default command.
. /trials/checks.sh

has_system_licences() {
    for package in libc6 libgcc-s1 busybox ca-certificates; do
        ls "/usr/share/doc/$package/copyright" && busybox grep "^$package: " /usr/share/doc/seam/DEBIAN-SOURCES.txt || return
    done
    ls /usr/share/common-licenses/GPL-2 /usr/share/common-licenses/GPL-3 /usr/share/common-licenses/LGPL-2.1
}

check "it has the licences of what the programs link" has_licences /usr/share/doc/seam
check "and those of its libraries and its shell" has_system_licences
check "it runs without root" prints 'uid=10001(seam) gid=10001(seam)' sh -c 'id | cut -d " " -f 1,2'
check "it has the public CA certificates" busybox grep -c 'BEGIN CERTIFICATE' /etc/ssl/certs/ca-certificates.crt
check "seamctl init configures a gateway" seamctl init --role gateway --out /etc/seam
# shellcheck disable=SC2086
start_agent $1
check "host names resolve" seamctl status --agent http://a-host:7980
stop_agent
