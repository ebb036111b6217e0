# shellcheck shell=sh disable=SC2154
# Tests the contents of /seam.deb on a minimal system without systemd. systemd.sh tests the service.
. /trials/checks.sh
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8

has_man_pages() {
    for page in seam-agent seamctl seamctl-certs-issue $(seamctl --help | sed -n 's/^  \([a-z][a-z-]*\) .*/seamctl-\1/p'); do
        [ "$page" != seamctl-help ] || continue
        # At a width other than 80, man keeps no cached copy, which would outlive the package.
        MANWIDTH=100 man --warnings "$page" 2>/tmp/warnings | grep -c SYNOPSIS || { echo "no $page" && return 1; }
        prints '' cat /tmp/warnings || return
    done
}

has_completions() {
    bash -c '. /usr/share/bash-completion/completions/seamctl && complete -p seamctl' &&
        grep '^#compdef seamctl' /usr/share/zsh/vendor-completions/_seamctl &&
        grep '^complete -c seamctl' /usr/share/fish/vendor_completions.d/seamctl.fish
}

check "it installs" apt-get install -y --no-install-recommends /seam.deb
check "its folders are closed to others" prints 'root:seam 750
seam:seam 700' stat -c '%U:%G %a' /etc/seam /var/lib/seam
check "every command has a man page" has_man_pages
check "three shells have completions" has_completions
check "it has the licences of what it links" has_licences /usr/share/doc/seam

as_seam="setpriv --reuid seam --regid seam --init-groups"
check "seamctl init configures a gateway under a strict umask" \
    sh -c 'umask 077 && seamctl init --role gateway --out /etc/seam/second'
# shellcheck disable=SC2086
start_agent $as_seam seam-agent --config /etc/seam/second/agent.toml
stop_agent

check "it is purged" apt-get purge -y seam
check "nothing is left" prints '' leftovers
