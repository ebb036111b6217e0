# shellcheck shell=sh
# Inside the image, whose root cannot be written. The argument is the image's own command.
. /trials/checks.sh

check "it runs without root" prints 'uid=10001(seam) gid=10001(seam)' sh -c 'busybox id | busybox cut -d " " -f 1,2'
check "it knows the public authorities" busybox grep -c 'BEGIN CERTIFICATE' /etc/ssl/certs/ca-certificates.crt
check "seamctl init configures a gateway" seamctl init --role gateway --out /etc/seam
# shellcheck disable=SC2086
start_agent $1
check "names of hosts are looked up" seamctl status --agent http://a-host:7980
stop_agent
