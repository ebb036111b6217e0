# shellcheck shell=bash
# The commands that `mesh` and `fleet` share. Each of those sets:
#
# PROJECT, FILE   the name and the file of its Compose project
# PROMETHEUS      the URL of its Prometheus
# READY           a query that has a result once the project is ready
# ADDRESSES       what else `up` prints

[ -z "${SEAM_BIN:-}" ] || SEAM_BIN=$(realpath "$SEAM_BIN")
cd "$(dirname "${BASH_SOURCE[0]}")" || exit
# Programs are taken from target/ of this copy.
unset CARGO_TARGET_DIR
START_TIMEOUT_S=360

say() { echo "${0##*/}: $*" >&2; }

if docker compose version >/dev/null 2>&1; then
    compose_program=(docker compose)
elif command -v docker-compose >/dev/null; then
    compose_program=(docker-compose)
else
    echo "skipped: neither docker compose nor docker-compose is installed"
    exit 77
fi
compose() { "${compose_program[@]}" -p "$PROJECT" -f "$FILE" "$@"; }

# shellcheck source=testbed/containers/images.sh
. ./images.sh

main() {
    case ${1:-} in
    up) shift && up "$@" ;;
    down) compose down --volumes --remove-orphans ;;
    status) compose ps ;;
    images) images ;;
    compose) shift && compose "$@" ;;
    *) usage ;;
    esac
}

usage() {
    cat >&2 <<USAGE
usage: $0 COMMAND

  up [SERVICE…]       builds missing images, starts the containers, and waits until they are ready
  down                removes the containers, volumes and networks
  status              lists the containers
  images              rebuilds Seam's image; run it after changing the code, SEAM_PROFILE or SEAM_BIN
  compose ARGUMENT…   runs Compose on this project

  SEAM_PROFILE=dev|dist      debug programs (the default), or optimised ones
  SEAM_BIN=DIR               prebuilt programs
  SEAM_IMAGES=local|public   pull no image, or build in Docker; by default, use the host's cargo and pull Prometheus

The exit status is 77 if Compose is not installed.
USAGE
    exit 2
}

up() {
    hash curl
    ensure_images
    compose up -d --no-build "$@"
    wait_until is_healthy
    [ $# -gt 0 ] || wait_until is_measured
    say "up after $SECONDS s: $ADDRESSES, Prometheus on $PROMETHEUS"
}

# The argument is a condition that prints what is missing.
wait_until() {
    local deadline=$((SECONDS + START_TIMEOUT_S)) missing
    until missing=$("$1"); do
        if [ $SECONDS -ge $deadline ]; then
            say "not ready after $START_TIMEOUT_S s: $missing"
            exit 1
        fi
        sleep 1
    done
}

# Every container that has a health check is healthy, and the others run or have succeeded.
is_healthy() {
    local state
    state=$(docker ps -aq --filter "label=com.docker.compose.project=$PROJECT" | xargs -r docker inspect --format \
        '{{.Name}} {{if .State.Health}}{{.State.Health.Status}}{{else}}{{.State.Status}}{{end}} {{.State.ExitCode}}')
    ! grep -v -E ' (healthy|running|exited) 0$' <<<"$state"
}

is_measured() {
    local response
    response=$(curl -sS --noproxy '*' --max-time 30 "$PROMETHEUS/api/v1/query" --data-urlencode "query=$READY" 2>&1)
    echo "the query $READY returns $response"
    [[ $response == *'"value"'* ]]
}
