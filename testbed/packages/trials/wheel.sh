# shellcheck shell=sh
# The wheel in /wheel, in a new virtual environment of a user who is not root; the client's tests are in /tests.
. /trials/checks.sh
export HOME=/tmp PATH="/tmp/venv/bin:$PATH"

python3 -m venv /tmp/venv
check "it installs, and needs nothing else" pip install --no-index /wheel/*.whl
check "it has a manylinux tag" ls /wheel/*-manylinux*.whl
check "seam-agent is on the PATH" seam-agent --version
check "and so is seamctl" seamctl --version
check "the launcher needs no PATH" env PATH=/nowhere /tmp/venv/bin/python -m seam.launch_router --check
check "the client is typed" ls /tmp/venv/lib/python3*/site-packages/seam/py.typed
check "it has the licences of what the programs link" has_licences /tmp/venv/lib/python3*/site-packages/seam_*.dist-info/licenses
check "and bundles no shared library, which would need its own" prints '' find /tmp/venv -path '*seam*' -name '*.so*'
python -B -W error -m unittest discover --start-directory /tests
check "it is removed" pip uninstall --yes seam-orchestrator
check "nothing is left" prints '' find /tmp/venv -name 'seam*'
