# shellcheck shell=sh
# /seam.deb under a real systemd, on the host gpu-0, from installation to purge. /operations.md is the manual.
. /trials/checks.sh
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
CONFIG=/etc/seam/agent.toml
# At 250 ms a token this takes 45 s, which is longer than the unit's TimeoutStopSec and WatchdogSec.
LONG_STREAM_TOKENS=180

# Retries a command until it succeeds, for up to two minutes.
eventually() {
    deadline=$(($(date +%s) + 120))
    until "$@" >/tmp/last-attempt 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "timed out: $*" && cat /tmp/last-attempt && return 1; }
        sleep 0.2
    done
}

fails() {
    ! "$@" || { echo "succeeded: $*" && false; }
}

property() {
    systemctl show --value --property "$1" seam-agent
}

# Makes `journal` skip everything that has been logged so far.
mark_journal() {
    journalctl --sync
    skipped=0
    skipped=$(journal | wc -l)
}

# Not --after-cursor: together with a filter, systemd 252 loses the first matching line.
journal() {
    journalctl --quiet --output cat --identifier seam-agent | tail -n +$((skipped + 1))
}

logged() {
    journal | grep -E "$1" || { journal && false; }
}

# Streams a completion of this many tokens through the gateway.
generate() {
    curl --silent --show-error --fail --no-buffer --max-time 300 http://127.0.0.1:7985/v1/completions \
        --json "{\"model\": \"trial\", \"prompt\": \"Hello\", \"max_tokens\": $1, \"ignore_eos\": true, \"stream\": true}"
}

serves() {
    generate 1 | grep -F '[DONE]'
}

config_hash() {
    seamctl status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["config_hash"])'
}

# Succeeds if the agent's process ID differs from the given one.
has_replaced() {
    systemctl is-active seam-agent && [ "$(property MainPID)" != "$1" ]
}

# Runs the shell commands under a heading of the manual, as they are written there.
follow_manual() {
    awk -v heading="### $1" '/^```/ { in_code = !in_code; next }
        !in_code && /^#/ { in_section = ($0 == heading) }
        in_section && in_code' /operations.md >/tmp/commands
    grep -q systemctl /tmp/commands || { echo "the manual has no commands under '$1'" && return 1; }
    sh -ex /tmp/commands
}

# Arguments: what is wrong, a pattern for the reason in the journal, and a command that damages /etc/seam.
rejects() {
    fault=$1 reason=$2 pid=$(property MainPID) hash=$(config_hash)
    shift 2
    cp -a /etc/seam /tmp/intact
    mark_journal
    "$@"
    check "a reload fails on $fault" fails systemctl reload seam-agent
    check "  the journal says why" eventually logged "^reload failed: .*$reason"
    check "  the same process runs" prints "$pid" property MainPID
    check "  with the old configuration" prints "$hash" config_hash
    check "  and serves" eventually serves
    cp -a /tmp/intact/. /etc/seam
    rm -r /tmp/intact
    check "  after the repair a reload succeeds" systemctl reload seam-agent
}

cd /root || exit
systemd-run --quiet --unit mock-engine sh -c 'dpkg-deb --extract /seam.deb /opt/engine &&
    exec /opt/engine/usr/bin/seamctl mock-engine --port 8000 --model trial --token-ms 250'

# Installation and start.
check "it installs" apt-get install -y --no-install-recommends /seam.deb
check "the agent is not started" prints inactive property ActiveState
check "nor enabled" prints disabled property UnitFileState
check "systemd finds no fault in the unit" prints '' sh -c 'systemd-analyze verify seam-agent.service 2>&1'
mark_journal
check "without a configuration, a start fails" fails systemctl start seam-agent
check "  the journal says why" eventually logged "$CONFIG.*No such file"
systemctl stop seam-agent

check "seamctl init makes certificates" seamctl init --hosts gpu-0
check "and a configuration" seamctl init --role decode,gateway --engine 8000 --address 127.0.0.1 --certs certs \
    --set gateway.drain=5m --out /etc/seam
mark_journal
check "the agent starts" systemctl enable --now seam-agent
check "  its API is up when systemctl returns" seamctl status
check "  it runs as seam" prints seam ps -o user= -p "$(property MainPID)"
check "  it serves" eventually serves
check "  it logs to the journal" eventually logged '"level":"INFO"'
check "  but not its configuration" fails logged '^\[node\]'

# Reloads.
hash=$(config_hash)
sed -i 's/^\[gateway\]$/&\nwait = "7s"/' $CONFIG
check "a reload succeeds" systemctl reload seam-agent
check "  the change is in effect when it returns" test "$(config_hash)" != "$hash"
check "another user cannot reload the agent" \
    sh -c "sudo -u nobody seam-agent --reload $(property MainPID) 2>&1 | grep 'permission denied'"

seamctl certs issue authority gpu-0 --out spare >/dev/null
seamctl init --hosts gpu-0 --out foreign >/dev/null
rejects "a mistake in the file" 'gateway\.wiat' sed -i 's/^wait =/wiat =/' $CONFIG
rejects "a key that only root can read" 'gpu-0-key\.pem.*Permission denied' chmod 600 /etc/seam/gpu-0-key.pem
rejects "an empty certificate" 'gpu-0\.pem' truncate --size 0 /etc/seam/gpu-0.pem
rejects "the key of another certificate" 'gpu-0-key\.pem' cp spare/gpu-0-key.pem /etc/seam
# These files are valid together. Only the running agent can tell that they are not its cluster's.
rejects "files from another CA" 'takes a restart' cp -r foreign/certs/. /etc/seam

# Certificate renewal.
pid=$(property MainPID)
check "the manual's certificate renewal works" follow_manual "Renew a node's certificate"
check "  it replaces the certificate" cmp renewed/gpu-0.pem /etc/seam/gpu-0.pem
check "  without a restart" prints "$pid" property MainPID
check "  the key stays closed to others" fails sudo -u nobody cat /etc/seam/gpu-0-key.pem
check "  the next start works too" systemctl restart seam-agent

# A cluster secret instead of certificate files.
seamctl secret >old
seamctl secret >new
install -m 640 -g seam old /etc/seam/secret
sed -i '/^\(ca\|cert\|key\) = /d; s|^\[tls\]$|&\nsecret_file = "/etc/seam/secret"|' $CONFIG
check "the agent starts with a secret" systemctl restart seam-agent
rejects "a secret that only root can read" '/etc/seam/secret.*Permission denied' chmod 600 /etc/seam/secret
rejects "a truncated secret" /etc/seam/secret truncate --size 60 /etc/seam/secret
for contents in "old new" "new old" new; do
    mark_journal
    # shellcheck disable=SC2086
    cat $contents >secret
    check "the manual's rotation works for the step '$contents'" follow_manual "Rotate the cluster secret"
    check "  the agent has taken it" eventually logged 'the cluster secret changed'
done
# shellcheck disable=SC2016
check "no secret is in the journal" fails sh -c 'journalctl | grep -F -e "$(cut -c 7-30 old)" -e "$(cut -c 7-30 new)"'

# A crash, and an upgrade.
pid=$(property MainPID)
kill -KILL "$pid"
check "a killed agent is restarted" eventually has_replaced "$pid"
pid=$(property MainPID)
check "the package upgrades" dpkg --install /seam.deb
check "  which restarts the agent" has_replaced "$pid"
check "  it serves" eventually serves

# A stop under a long stream.
generate $LONG_STREAM_TOKENS >/tmp/stream &
client=$!
check "a long stream has begun" eventually test -s /tmp/stream
check "  and has not ended" fails grep -F '[DONE]' /tmp/stream
check "the agent stops" systemctl stop seam-agent
check "  cleanly" prints 'success 0' echo "$(property Result)" "$(property ExecMainStatus)"
wait $client || { echo "FAIL the stream broke: curl exited with status $?" && exit 1; }
check "  the stream has all its tokens" prints $LONG_STREAM_TOKENS grep -c '"text":' /tmp/stream
check "  and its end" grep -F '[DONE]' /tmp/stream
check "an upgrade of a stopped agent" dpkg --install /seam.deb
check "  does not start it" prints inactive property ActiveState

# Removal.
systemctl start seam-agent
check "the package is removed" apt-get remove -y seam
check "  which stops the agent" fails pgrep --euid seam
check "  configuration and data stay" test -s $CONFIG -a -n "$(ls /var/lib/seam)"
check "the package is purged" apt-get purge -y seam
systemctl stop mock-engine
rm -r /opt/engine
check "  nothing is left" prints '' leftovers
check "  systemd has forgotten the unit" prints not-found property LoadState
