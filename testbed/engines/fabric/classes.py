"""Two classes that differ in one limit meet a jittery KV path. Checks their routes, the record and the replay."""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import agents
import fleet
import load
import network
import stalls
import timed_engines
from events import Events, Tag
from lib import client
from lib.loopback import get
from lib.processes import Process, stop_all, wait_until
from model import MODEL, words
from network import HEAD
from observer import API
from shapes import Shape

URL = f"http://{HEAD}:7985"
HOSTS = P0, D0, D1 = [network.HOSTS[name] for name in ("p0", "d0", "d1")]
GRAY_PAIR = "p0>d0"
# Stalls of 1 to 2 s in this share of the transfers give a jitter of about 1 s.
STALLED_SHARE = 0.4
# It spreads the stalls evenly. A long run of them would be a steadily slow path.
STALL_SEED = 14
# These allow a jitter of 125 ms and of 4.5 s.
TOLERANCES = {"steady": 0.2, "patient": 0.9}
STEADY_LIMIT_MS = 125
BASELINES = ("lowest_latency", "binary_health_only", "round_robin")
# `changed` has the two limits swapped.
ON_GRAY_PATH = {
    "recorded": ["patient"],
    "changed": ["steady"],
    "lowest_latency": [],
    "binary_health_only": [],
    "round_robin": ["steady", "patient"],
}
HEALTHY_TRANSFERS = 12
# Each has two requests of each class.
ROUNDS = 5
# They cost more than the wait behind a stalled test transfer, and much less than a path beyond a class's limits.
BUSY_REQUESTS = 64
TIMEOUT_S = 120


def expect(condition: object, what: str, found: object) -> None:
    if not condition:
        raise RuntimeError(f"expected that {what}, but found {found}")
    print(f"  ok: {what}", flush=True)


def keep_busy(host: network.Host, stack: ExitStack) -> None:
    """Starts long responses, which end when their connections close."""
    body = json.dumps({"model": MODEL, "prompt": "Hello", "max_tokens": 6_000, "ignore_eos": True})
    for _ in range(BUSY_REQUESTS):
        connection = HTTPConnection(host.front, 8000, timeout=TIMEOUT_S)
        stack.callback(connection.close)
        connection.request("POST", "/v1/completions", body, {"content-type": "application/json"})


def classes(tolerances: dict[str, float]) -> str:
    common = 'criticality = 0.3\nlatency_sla = "200ms"\ntransfer_sla = "30s"'
    return "".join(
        f'[[policy.workloads]]\nname = "{name}"\n{common}\njitter_tolerance = {tolerance}\n'
        for name, tolerance in tolerances.items()
    )


class Incident:
    def __init__(self, programs: Path, state: Path, folder: Path, has_agents: bool) -> None:
        self.programs, self.state, self.folder, self.has_agents = programs, state, folder, has_agents
        self.prompts = load.draw(Shape(), 1, 1, (0, 4 * TIMEOUT_S, 0), words(state / MODEL))
        self.tags: dict[str, Tag] = {}
        self.rounds = 0

    def seamctl(self, *arguments: str) -> str:
        return subprocess.check_output([self.programs / "seamctl", *arguments], text=True, cwd=self.folder)

    def start(self, stack: ExitStack) -> list[Process]:
        """Only the gateway knows the classes."""
        (self.folder / "gateway.toml").write_text(f'[gateway]\nnotice = "0s"\n{classes(TOLERANCES)}')
        program = [str(self.programs / "seam-agent")]
        gateway = ["--config", "gateway.toml", "--host", "0.0.0.0"]
        if self.has_agents:
            member = ["env", f"SEAM_SECRET={self.seamctl('secret').strip()}", *program, "--seed", HEAD]
            commands = {"gateway": [*member, *gateway]}
            for host in HOSTS:
                commands[host.name] = [*host.enter, *member, "--role", host.role, "--engine", "http://127.0.0.1:8000"]
        else:
            commands = {"gateway": [*program, *gateway, "--prefill", P0.url, "--decode", D0.url, D1.url]}
        processes: list[Process] = []
        # A clean exit completes the journals.
        stack.callback(stop_all, processes)
        for name, command in commands.items():
            journal, log = self.folder / name, self.folder / f"{name}.log"
            processes.append(Process(name, [*command, "--journal", journal], log, cwd=self.folder, own_session=False))
        all_up = f'seam_gateway_engines{{state="up"}} {len(HOSTS)}'
        wait_until(lambda: all_up in (get(f"{API}/metrics") or ""), TIMEOUT_S, "all engines are up", processes)
        return processes

    def send(self, workload: str, count: int) -> list[str]:
        """Keeps two requests in flight. Returns their ids."""
        bodies = {}
        for _ in range(count):
            id, prompt = f"{workload}-{len(self.tags)}", self.prompts.pop()
            self.tags[id] = prompt.tag
            bodies[id] = client.chat(MODEL, prompt.messages, 8)

        def complete(id: str) -> None:
            client.complete(URL, bodies[id], {"x-seam-workload": workload, "x-request-id": id}, TIMEOUT_S)

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(complete, bodies))
        return list(bodies)

    def pairs(self, ids: list[str]) -> list[str]:
        """The pairs that moved these requests' KV caches, by the engines' own log."""
        pulls = Events(self.state / "events").pulls(0)
        return [pull[0] for id in ids for pull in pulls.get(self.tags[id], [])]

    def has_healthy_past(self) -> bool:
        self.send("batch", 6)
        return self.pairs(list(self.tags)).count(GRAY_PAIR) >= HEALTHY_TRANSFERS

    def is_gray(self) -> bool:
        self.send("batch", 4)
        return "are stalling" in json.dumps(agents.overview()["findings"])

    def has_routed_both_classes(self) -> bool:
        """A gateway bypasses an agent that is slow to answer. Such a round is checked too, but it does not count."""
        patient, steady = self.send("patient", 2), self.send("steady", 2)
        records = (json.loads(self.seamctl("explain", id, "--json"))["decisions"] for id in patient + steady)
        self.rounds += not self.has_agents or all(any(it["node"] == P0.name for it in found) for found in records)
        return self.rounds >= ROUNDS

    def run(self) -> None:
        with ExitStack() as stack:
            processes = self.start(stack)
            wait_until(self.has_healthy_past, TIMEOUT_S, "the path has a healthy past", processes)
            stack.enter_context(stalls.ordered(stalls.file_of(self.state, D0.name), STALLED_SHARE, STALL_SEED))
            # An idle engine on a healthy path would be the cheapest for every class.
            keep_busy(D1, stack)
            wait_until(self.is_gray, TIMEOUT_S, "the path is gray", processes)
            wait_until(self.has_routed_both_classes, TIMEOUT_S, "both classes are routed", processes)
            steady, patient = ([id for id in self.tags if id.startswith(name)] for name in TOLERANCES)
            left, stayed = self.pairs(steady), self.pairs(patient)
            expect(left == ["p0>d1"] * len(steady), "steady leaves the jittery path", left)
            expect(GRAY_PAIR in stayed, "patient stays on it", stayed)
            reason = self.check_reason(self.seamctl("explain", "--verbose", steady[-1]))
        decider = P0.name if self.has_agents else "gateway"
        replayed = self.seamctl("replay", decider, "--explain", steady[-1])
        expect(reason in " ".join(replayed.split()), "the replay gives the same reason", replayed)
        replays = {journal: self.check_replay(journal) for journal in sorted({"gateway", decider})}
        counted = replays["gateway"]["recorded", "patient"]["tolerant"]["degraded"]
        expect(counted == stayed.count(GRAY_PAIR), "the replay counts what the engines logged", (counted, stayed))
        drawn = self.seamctl("timeline", "gateway", "--request", steady[-1], "--out", "incident.svg")
        expect(re.search(r"\b[12] paths? with trouble", drawn), "the timeline shows the gray path", drawn)

    def check_reason(self, explained: str) -> str:
        (self.folder / "explain.txt").write_text(explained)
        found = re.search(rf"jitter ([\d.]+) ms > {STEADY_LIMIT_MS}\S* ms allowed", " ".join(explained.split()))
        expect(found and float(found[1]) > STEADY_LIMIT_MS, "explain gives the jitter and its limit", explained)
        return found[0] if found else ""

    def check_replay(self, journal: str) -> dict[tuple[str, str], Any]:
        """Returns the rows by policy and class."""
        (self.folder / "swapped.toml").write_text(classes(dict(zip(TOLERANCES, reversed(TOLERANCES.values())))))
        command = ["replay", journal, "--rivals-see=up", "--config=swapped.toml"]
        command += [f"--policy={name}" for name in BASELINES]
        (self.folder / f"replay-{journal}.txt").write_text(self.seamctl(*command))
        report: dict[str, Any] = json.loads(self.seamctl(*command, "--json"))
        rows = {(row["chooser"], row["workload"]): row for row in report.get("paths", report)["classes"]}
        for chooser, expected in ON_GRAY_PATH.items():
            shares = {name: rows[chooser, name]["tolerant_on_degraded_pct"] for name in TOLERANCES}
            what = f"{journal}'s journal, {chooser}: the gray path carries {' and '.join(expected) or 'no class'}"
            expect([name for name, share in shares.items() if share] == expected, what, shares)
        return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="classes", description=__doc__, allow_abbrev=False)
    parser.add_argument("out", type=Path, metavar="OUT", help="gets a folder of logs, journals and replays")
    for hidden in "--installed", "--programs":
        parser.add_argument(hidden, type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    out = Path(tempfile.mkdtemp(prefix="classes-", dir=args.out.resolve()))
    failures = []
    with (
        fleet.launching(args.installed, ["--preload"]) as launcher,
        tempfile.TemporaryDirectory(prefix="seam-fabric-", ignore_cleanup_errors=True) as state,
        network.built(HOSTS),
        timed_engines.running(HOSTS, args.installed, launcher, Path(state), out, None),
    ):
        for name in "alone", "agents":
            print(out / name, flush=True)
            (out / name).mkdir()
            try:
                Incident(args.programs, Path(state), out / name, name == "agents").run()
            except (RuntimeError, OSError, subprocess.CalledProcessError) as error:
                failures.append(f"FAILED: {name}: {error}")
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
