"""Input files of a given size, for the commands that need no running server."""

import json
import subprocess
import sys

from lib.agents import ROOT
from rig import TIMEOUT_S, Rig

CSV_HEADER = (
    "timestamp,request_id,workload_type,pool_id,latency_ms,jitter_ms,drop_rate,occupancy,max_capacity,"
    "soft_capacity_fraction,criticality,sla_ms,jitter_tolerance,is_release_path,is_prefill_decode_strict,"
    "alternate_count\n"
)
POOLS = 4


def csv_trace(rig: Rig, rows: int) -> None:
    with (rig.folder / "trace.csv").open("w") as file:
        file.write(CSV_HEADER)
        for row in range(rows):
            number, pool = divmod(row, POOLS)
            measurements = f"{2 + row % 7},{row % 5},0,{row % 9},8,0.75"
            workload = f"0.7,30,0.4,false,false,{POOLS - 1}"
            file.write(f"{1_800_000_000 + number},r{number},interactive,d{pool},{measurements},{workload}\n")


def dynamo_trace(rig: Rig, requests: int) -> None:
    script = ROOT / "testbed/dynamo/synthesize.py"
    command = [sys.executable, str(script), "dynamo", f"--requests={requests}"]
    subprocess.run(command, cwd=rig.folder, check=True, timeout=TIMEOUT_S)


def plan(rig: Rig, decode_hosts: int) -> None:
    one_run = 'loads = [70]\nfaults = ["jitter"]\npolicies = ["seam"]\nseeds = 1\n'
    (rig.folder / "plan.toml").write_text(f"{one_run}[fleet]\nprefill = 2\ndecode = {decode_hosts}\n")


def what_if(rig: Rig, pools: int) -> None:
    samples = [[2 + number % 3, 0] for number in range(20)]
    line = {"workload": "release", "pools": [{"pool_id": f"d{number}", "samples": samples} for number in range(pools)]}
    (rig.folder / "what-if.jsonl").write_text(json.dumps(line) + "\n")
