# shellcheck shell=sh
# The archive /seam.tar.gz, unpacked by a user who is not root.
. /trials/checks.sh
export PATH="/tmp/seam:$PATH"

check "it unpacks" tar -C /tmp -xzf /seam.tar.gz
check "it has the licences of what the programs link" has_licences /tmp/seam
start_agent seam-agent --port 0
stop_agent
