# shellcheck shell=sh disable=SC2154
# The life of /seam.deb on a clean system, from its installation to its purge.
. /trials/checks.sh
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
UNIT=/usr/lib/systemd/system/seam-agent.service
ENABLED=/etc/systemd/system/multi-user.target.wants/seam-agent.service

# A container has no systemd: this notes what the package would ask of one.
mkdir -p /run/systemd/system
cat >/usr/bin/systemctl <<'SCRIPT'
#!/bin/sh
echo "$*" >>/tmp/asked
SCRIPT
chmod +x /usr/bin/systemctl

# What was asked for the agent since the last call.
asked() {
    grep seam-agent /tmp/asked | grep -woE 'enable|start|restart|try-restart|stop' || true
    : >/tmp/asked
}

# The value of a key of the unit.
unit() {
    sed -n "s/^$1=//p" $UNIT
}

has_man_pages() {
    for page in seam-agent seamctl seamctl-certs-issue $(seamctl --help | sed -n 's/^  \([a-z][a-z-]*\) .*/seamctl-\1/p'); do
        [ "$page" != seamctl-help ] || continue
        # Of another width than 80 man keeps no copy, which would outlive the package.
        MANWIDTH=100 man --warnings "$page" 2>/tmp/warnings | grep -c SYNOPSIS || { echo "no $page" && return 1; }
        prints '' cat /tmp/warnings || return
    done
}

has_completions() {
    bash -c '. /usr/share/bash-completion/completions/seamctl && complete -p seamctl' &&
        grep '^#compdef seamctl' /usr/share/zsh/vendor-completions/_seamctl &&
        grep '^complete -c seamctl' /usr/share/fish/vendor_completions.d/seamctl.fish
}

leftovers() {
    find / -xdev -name '*seam*' ! -path /seam.deb
    getent passwd seam || true
    getent group seam || true
}

check "it installs" apt-get install -y --no-install-recommends /seam.deb
check "the agent is not started" prints '' asked
check "nor enabled" test ! -L $ENABLED
check "its folders are closed to others" prints 'root:seam 750
seam:seam 700' stat -c '%U:%G %a' /etc/seam /var/lib/seam
check "every command has a man page" has_man_pages
check "three shells have completions" has_completions

check "seamctl init configures a gateway" seamctl init --role gateway --out /etc/seam
as_seam="setpriv --reuid $(unit User) --regid $(unit Group) --init-groups"
check "and a second agent under a strict umask" \
    sh -c 'umask 077 && seamctl init --role gateway --port 7991 --out /etc/seam/second'
check "which the user seam can read" $as_seam seam-agent --config /etc/seam/second/agent.toml --check
# What systemd would do for the unit.
install -d -o seam -g seam /run/seam
# shellcheck disable=SC2046,SC2086
{
    check "the user seam can read the configuration" $as_seam $(unit ExecStartPre)
    start_agent $as_seam $(unit ExecStart)
    check "it runs as seam" prints seam ps -o user= -p $agent
    check "the unit can reload it" env MAINPID=$agent $as_seam sh -c "$(unit ExecReload)"
}
stop_agent
rm -r /run/seam
mkdir -p ${ENABLED%/*}
ln -s $UNIT $ENABLED

check "it upgrades" dpkg --install /seam.deb
check "which restarts the agent if it runs" prints try-restart asked

check "it is removed" apt-get remove -y seam
check "which stops the agent" prints stop asked
check "the programs are gone" test ! -e /usr/bin/seam-agent -a ! -e /usr/bin/seamctl
check "configuration and data stay" test -s /etc/seam/agent.toml -a -n "$(ls /var/lib/seam)"

check "it is purged" apt-get purge -y seam
check "nothing is left" prints '' leftovers
