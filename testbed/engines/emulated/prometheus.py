"""A real Prometheus with Seam's rules and alerts, set up as the manual says."""

import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from lib.loopback import HOST, get
from lib.processes import Process, wait_until

RULES = Path(__file__).resolve().parents[2] / "monitoring/prometheus"
ADDRESS = f"{HOST}:9090"
INTERVAL = "5s"
START_TIMEOUT_S = 60


@contextmanager
def scraping(members: Sequence[tuple[str, str, str]], log: Path) -> Iterator[None]:
    """Each member has its name, its role and the address of its API."""
    targets = [{"targets": [address], "labels": {"node": node, "role": role}} for node, role, address in members]
    config = {
        "global": {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL},
        "rule_files": [str(RULES / "rules.yml"), str(RULES / "alerts.yml")],
        "scrape_configs": [{"job_name": "seam", "honor_labels": True, "static_configs": targets}],
    }
    with tempfile.TemporaryDirectory(prefix="seam-prometheus-") as folder:
        path = Path(folder, "prometheus.yml")
        path.write_text(json.dumps(config))
        flags = [f"--config.file={path}", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={ADDRESS}"]
        with Process("Prometheus", ["prometheus", *flags], log, own_session=False) as process:
            wait_until(lambda: len(query("up == 1")) == len(members), START_TIMEOUT_S, "it has scraped all", [process])
            yield


def query(expression: str) -> list[Any]:
    """Empty if Prometheus does not respond."""
    text = get(f"http://{ADDRESS}/api/v1/query?{urlencode({'query': expression})}")
    return list(json.loads(text)["data"]["result"]) if text else []


def figures() -> dict[str, Any]:
    """The scrapes, the alerts that have fired, and each role's mean demand, all since the start."""
    scrapes = query("sum(sum_over_time(up[1d]))")
    if not scrapes:
        raise RuntimeError("Prometheus does not respond")
    fired = query('group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))')
    demand = query("max by (role) (avg_over_time(seam_gateway_demand[1d]))")
    return {
        "scrapes": int(scrapes[0]["value"][1]),
        "alerts": sorted(series["metric"]["alertname"] for series in fired),
        "demand": {series["metric"]["role"]: round(float(series["value"][1]), 2) for series in demand},
    }
