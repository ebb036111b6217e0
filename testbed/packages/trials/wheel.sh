# shellcheck shell=sh
# The wheel in /wheel, in a new virtual environment of a user who is not root; the client's tests are in /tests.
. /trials/checks.sh
export HOME=/tmp PATH="/tmp/venv/bin:$PATH"

python3 -m venv /tmp/venv
check "it installs, and needs nothing else" pip install --no-index /wheel/*.whl
check "it has a manylinux tag" ls /wheel/*-manylinux*.whl
check "seam-agent is on the PATH" seam-agent --version
check "and so is seamctl" seamctl --version
check "the launcher needs no PATH" env PATH=/nowhere /tmp/venv/bin/python -m seam_orchestrator.launch_router --check
check "the client is typed" ls /tmp/venv/lib/python3*/site-packages/seam_orchestrator/py.typed
check "it has a description" grep -qx '# Seam' /tmp/venv/lib/python3*/site-packages/seam_*.dist-info/METADATA
check "it leaves the directory seam to others" prints '' find /tmp/venv -path '*/site-packages/seam'
is_alias='import seam, seam_orchestrator; from seam.launch_router import Error; assert seam is seam_orchestrator and Error is seam.Error'
check "seam is an alias" python -W error -c "$is_alias"
check "also for the launcher" python -W error -m seam.launch_router --check
mkdir -p /tmp/other/seam
check "also beside a directory of that name" env PYTHONPATH=/tmp/other python -c "$is_alias"
echo 'OTHER = True' >/tmp/other/seam/__init__.py
check "another package keeps that name" env PYTHONPATH=/tmp/other python -c 'from seam import OTHER'
check "also from the end of the path" python -c 'import sys; sys.path.append("/tmp/other"); from seam import OTHER'
check "it has the licences of what the programs link" has_licences /tmp/venv/lib/python3*/site-packages/seam_*.dist-info/licenses
check "and bundles no shared library, which would need its own" prints '' find /tmp/venv -path '*seam*' -name '*.so*'
python -B -W error -m unittest discover --start-directory /tests
check "it is removed" pip uninstall --yes seam-orchestrator
check "nothing is left" prints '' find /tmp/venv -name 'seam*'
