"""Helpers for the chaos scripts to observe and disrupt the running testbed: agent APIs, Prometheus and Docker.

A script injects faults inside a `Chaos` block and states its invariants. They are checked against Prometheus and the
agents' decision records, never against logs. Uses only the standard library.
"""

import http.client
import itertools
import json
import os
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

HERE = os.path.dirname(os.path.abspath(__file__))
PREFILL = ["p0", "p1"]
DECODE = ["d0", "d1", "d2", "d3"]
AGENTS = PREFILL + DECODE
PORTS = {name: 27980 + number for number, name in enumerate(AGENTS)}
LAST_OCTET = {"p0": 10, "p1": 11, "d0": 20, "d1": 21, "d2": 22, "d3": 23}
RAILS = ["rail-a", "rail-b"]
NETWORKS = {"mesh": "10.77.0", "rail-a": "10.77.1", "rail-b": "10.77.2"}
SESSIONS = 16
STRICT = ("interactive", "release")
PROMETHEUS = "http://127.0.0.1:29090"
IMAGE = os.environ.get("SEAM_IMAGE", "seam:testbed")
# The timeout of a call to an agent or to Prometheus. It only guards against a hang.
TIMEOUT_S = 60
# In the short form, faults last just long enough to be detected.
SHORT = bool(os.environ.get("SEAM_CHAOS_SHORT"))


def length(full, short):
    """Picks the duration in seconds for the full or the short form."""
    return short if SHORT else full


def docker(*args, check=True):
    done = subprocess.run(["docker", *args], capture_output=True, check=False, text=True)
    if check and done.returncode != 0:
        raise RuntimeError(f"docker {' '.join(args)}: {done.stderr.strip()}")
    return done.stdout.strip()


# Ignore proxy settings in the environment.
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open

_token = None


def token():
    global _token
    if _token is None:
        _token = docker("exec", "seam-d3", "busybox", "cat", "/etc/seam/token")
    return _token


def api(name, method, path, body=None, timeout=TIMEOUT_S):
    """Calls an agent and returns its response. Raises HTTPError or URLError."""
    request = urllib.request.Request(
        f"http://127.0.0.1:{PORTS[name]}{path}",
        method=method,
        data=None if body is None else json.dumps(body).encode(),
        headers={"authorization": f"Bearer {token()}", "content-type": "application/json"},
    )
    with open_url(request, timeout=timeout) as response:
        return json.load(response)


def metrics(name):
    """Scrapes an agent directly: {series with its labels: value}."""
    request = urllib.request.Request(f"http://127.0.0.1:{PORTS[name]}/metrics",
                                     headers={"authorization": f"Bearer {token()}"})
    with open_url(request, timeout=TIMEOUT_S) as response:
        lines = response.read().decode().splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
    return {series: float(count) for series, count in samples}


def faults(names, rails=RAILS, **how):
    """Enables the given faults, or clears all faults if none are given."""
    for name in names:
        for rail in rails:
            api(name, "PUT", "/v1/faults", {"rail": rail, **how})


def _prometheus(text, at=None):
    parameters = {"query": text, **({"time": at} if at else {})}
    url = f"{PROMETHEUS}/api/v1/query?{urllib.parse.urlencode(parameters)}"
    with open_url(url, timeout=TIMEOUT_S) as response:
        return json.load(response)["data"]["result"]


def query(text, at=None):
    """An instant query: [(labels, value)]."""
    return [(line["metric"], float(line["value"][1])) for line in _prometheus(text, at)]


def value(text, at=None):
    """Returns the single value of a query, or None if the result is empty."""
    found = query(text, at)
    return found[0][1] if found else None


def counted(counters, since):
    """Returns the counters' increase since a time. A counter that was absent or was reset starts from 0; `increase`
    would miss the first value of a new series."""
    now, total = time.time(), 0
    # The range includes a scrape from before that time, even if a slow machine missed many.
    for line in _prometheus(f"{counters}[{int(now - since) + 30}s]", now):
        samples = [(float(at), float(count)) for at, count in line["values"]]
        last = max((sample for sample in samples if sample[0] <= since), default=(0, 0))[1]
        for count in (count for at, count in samples if at > since):
            total += count - last if count >= last else count
            last = count
    return total


def down(span, agents=".*"):
    """Returns the most members that any of these agents saw as down at once. Transient suspicions do not count."""
    return value(f'max(max_over_time(seam_members{{state="down",node=~"{agents}"}}[{span}]))')


def wait(what, condition, timeout_s=90):
    """Polls until `condition` returns true, and returns the elapsed seconds."""
    began = time.time()
    while True:
        try:
            if condition():
                return time.time() - began
            if _records.due():
                _records.collect()
        except (urllib.error.URLError, OSError, RuntimeError):
            pass
        if time.time() - began > timeout_s:
            raise TimeoutError(f"timed out after {timeout_s} s waiting until {what}")
        time.sleep(0.5)


BLACKHOLE_MAC = "02:00:00:00:00:01"


def cut(name, others, networks=NETWORKS):
    """Blackholes all traffic from `name` to `others`."""
    _neighbours(name, others, networks, f"busybox arp -s {{address}} {BLACKHOLE_MAC}")


def heal(name, others, networks=NETWORKS):
    """Undoes `cut`, even a partial one."""
    _neighbours(name, others, networks,
                f"! busybox grep -q '^{{address}} .* {BLACKHOLE_MAC} ' /proc/net/arp || busybox arp -d {{address}}")


def _neighbours(name, others, networks, command):
    # The agents' containers lack the privilege, so a helper container in the same network namespace edits the neighbour
    # table, with only the capability that it needs.
    addresses = [f"{NETWORKS[network]}.{LAST_OCTET[other]}" for network in networks for other in others]
    script = "\n".join(["set -e", *(command.format(address=address) for address in addresses)])
    docker("run", "--rm", "--user", "0", "--cap-drop", "ALL", "--cap-add", "NET_ADMIN",
           "--network", f"container:seam-{name}", IMAGE, "busybox", "sh", "-c", script)


def disconnect(network, names):
    for name in names:
        docker("network", "disconnect", f"seam-{network}", f"seam-{name}")


def connect(network, names):
    for name in names:
        address = f"{NETWORKS[network]}.{LAST_OCTET[name]}"
        docker("network", "connect", "--ip", address, f"seam-{network}", f"seam-{name}")


def alive_everywhere(names=AGENTS):
    """Whether each of these agents sees every agent alive, both directly and in Prometheus."""
    seen = {labels["node"]: count for labels, count in query('seam_members{state="alive"}')}
    return all(seen.get(name) == len(AGENTS) for name in names) and value('sum(up{job="seam"})') == len(AGENTS)


def is_stable(share=0.75):
    """Whether all members are alive and most paths are healthy. On a busy machine some path is occasionally unstable,
    so not all are required."""
    healthy = value('sum(seam_paths{state="healthy"})') or 0
    return alive_everywhere() and healthy >= share * len(PREFILL) * len(DECODE) * len(RAILS)


def diagnosis(seconds):
    """Diagnoses a wait that timed out after `seconds`: lists the unhealthy paths and the hosts that ran late."""
    paths = sorted(f"{labels['node']}>{labels['peer']}/{labels['rail']} {severity}"
                   for labels, severity in query("seam:path_severity:max > 0"))
    frozen = sorted(f"{labels['node']} {share:.0%}"
                    for labels, share in query(f"avg_over_time(seam_node_frozen[{seconds}s]) > 0"))
    return f"severities now: {', '.join(paths) or 'all 0'}; frozen hosts: {', '.join(frozen) or 'none'}"


class Records:
    """Collects the decision records of every prefill host. One response holds 1,000 records, about two minutes' worth,
    so waits must collect them as they go."""

    LIMIT, EVERY_S = 1000, 20

    def __init__(self):
        self.collected = None

    def begin(self, at):
        self.found, self.newest, self.collected = {}, dict.fromkeys(PREFILL, int(at * 1000)), at

    def due(self):
        return self.collected is not None and time.time() - self.collected > self.EVERY_S

    def collect(self):
        self.collected = time.time()
        for name in PREFILL:
            # Overlap with the last fetch, because records are published shortly after they are created.
            since = self.newest[name] - 1000
            records = api(name, "GET", f"/v1/decisions?limit={self.LIMIT}&since={since}")
            if len(records) == self.LIMIT:
                raise RuntimeError(f"{name} made {self.LIMIT} decisions or more since they were collected")
            self.found.update((record["id"], record) for record in records)
            self.newest[name] = max([self.newest[name], *(record["ts"] for record in records)])


_records = Records()


def decisions(since):
    """Returns every prefill host's decision records since a Unix time in seconds, within a `Chaos` block."""
    _records.collect()
    return [record for record in _records.found.values() if record["ts"] >= since * 1000]


class Overlaps(threading.Thread):
    """Checks every decode host's leases each second for pairs whose extents overlap."""

    EVERY_S = 1

    def __init__(self):
        super().__init__(daemon=True)
        self.found, self.checks, self.over = set(), 0, threading.Event()

    def run(self):
        while not self.over.wait(self.EVERY_S):
            for name in DECODE:
                try:
                    self.inspect(name, timeout=1)
                except (RuntimeError, ValueError, OSError, http.client.HTTPException):
                    # This may be the disrupted host.
                    pass

    def inspect(self, name, timeout=TIMEOUT_S):
        extents = sorted((extent["offset"], extent["offset"] + extent["bytes"], lease["id"])
                         for lease in api(name, "GET", "/v1/leases", timeout=timeout) if lease["state"] != "held"
                         for extent in lease["extents"])
        self.checks += 1
        self.found |= {(name, one[2], two[2]) for one, two in itertools.pairwise(extents)
                       if two[0] < one[1] and one[2] != two[2]}

    def end(self):
        """Runs a last check, which every host must answer. Returns the overlaps and the number of checks."""
        self.over.set()
        self.join()
        for name in DECODE:
            self.inspect(name)
        return self.found, self.checks


def path_of(candidate):
    return candidate["path"] or ""


class Chaos:
    """One chaos scenario: waits for a stable mesh, then tracks invariants until the block ends.

    On exit it evaluates them, runs the actions registered with `undo`, and exits: status 0 if all passed.
    """

    def __init__(self, title, disturbed=(), lost_at_most=0, strict=True):
        # `disturbed`: agents that others may lose. `lost_at_most`: how many members any other agent may see as down.
        # `strict`: whether the load includes critical requests.
        self.title, self.disturbed, self.lost_at_most, self.strict = title, set(disturbed), lost_at_most, strict
        self.failed, self.undoing, self.overlaps = [], [], Overlaps()

    def undo(self, action):
        """Registers a cleanup action that always runs. Use one per agent, since an action stops at its first error."""
        self.undoing.append(action)

    def _undo(self):
        while self.undoing:
            try:
                self.undoing.pop()()
            except (RuntimeError, subprocess.SubprocessError, urllib.error.URLError, OSError) as problem:
                self.check("the fault was removed", False, problem)

    def check(self, what, passed, seen=""):
        print(f"  {'ok  ' if passed else 'FAIL'} {what}{f': {seen}' if seen != '' else ''}", flush=True)
        if not passed:
            self.failed.append(what)

    def __enter__(self):
        print(f"== {self.title}", flush=True)
        wait("the mesh is stable and under load", lambda: is_stable() and value("sum(rate(seam_decisions_total[10s]))"))
        self.began = time.time()
        _records.begin(self.began)
        self.overlaps.start()
        return self

    def __exit__(self, kind, error, trace):
        if error is not None:
            # The checks without load are meaningless while faults are still active.
            self._undo()
            self.check("the script ran to completion", False, error if str(error) else kind.__name__)
        try:
            self._check_invariants()
        except (TimeoutError, RuntimeError, urllib.error.URLError, OSError) as problem:
            self.check("the invariants could be checked", False, problem)
        finally:
            # Undo last: an undo action may remove the evidence, for example by replacing agents.
            self._undo()
        seconds = time.time() - self.began
        verdict = f"FAILED: {', '.join(self.failed)}" if self.failed else "passed"
        print(f"  {verdict}, {seconds:.0f} s\n", flush=True)
        sys.exit(1 if self.failed else 0)

    def recovered(self, what, condition, within):
        """Measures the time to recovery, according to Prometheus."""
        try:
            self.check(f"{what} within {within} s", True, f"{wait(what, condition, within):.0f} s")
        except TimeoutError as late:
            self.check(f"{what} within {within} s", False, late)
            print(f"       {diagnosis(within)}", flush=True)

    def span(self):
        return f"{max(5, int(time.time() - self.began) + 1)}s"

    def strict_on_healthy(self, since=None, least=0.99):
        """Checks that critical requests used a healthy path whenever an admissible path was healthy."""
        good = bad = 0
        for record in decisions(since or self.began):
            if record["workload"]["name"] not in STRICT:
                continue
            healthy = [c for c in record["candidates"] if c["path_state"] == "healthy" and c["admissible"]]
            if not healthy:
                continue
            chosen = [c for c in record["candidates"] if c["chosen"]]
            if chosen and chosen[0]["path_state"] == "healthy":
                good += 1
            else:
                bad += 1
        total = good + bad
        self.check(f"at least {least:.0%} of critical requests took a healthy path if there was one",
                   total > 0 and good >= least * total, f"{good} of {total}")

    def _check_invariants(self):
        # Wait for the next scrape and rule evaluation.
        time.sleep(2)
        span = self.span()
        used = query(f"max_over_time(seam:sessions_used:sum[{span}])")
        most = {labels["node"]: int(count) for labels, count in used if labels["node"] in DECODE}
        self.check(f"no over-commit: at most {SESSIONS} sessions per host", most and max(most.values()) <= SESSIONS,
                   most)
        overlaps, checks = self.overlaps.end()
        self.check("no two leases share memory", not overlaps, f"{len(overlaps)} pairs, {checks} checks")
        if others := [name for name in AGENTS if name not in self.disturbed]:
            most = down(span, "|".join(others))
            self.check(f"no healthy node was declared down: at most {self.lost_at_most} at any time",
                       most is not None and most <= self.lost_at_most, most)
        if self.strict:
            self.strict_on_healthy()
        self._check_leaks()

    def _check_leaks(self):
        """Checks that, without load, every lease ends and every session is freed."""
        docker("stop", "seam-load")
        what = "no leaked lease: without load, all leases end and all sessions are free"
        held = 'sum(seam_leases) == 0'
        free = f"sum(max by (pool) (seam_headroom_sessions)) == {SESSIONS * len(DECODE)}"
        try:
            # A dead holder's lease ends after its TTL and fence (4 + 5 s), plus the recovery time of a killed host.
            took = wait("every lease has ended", lambda: bool(query(held)) and bool(query(free)), 60)
            self.check(what, True, f"after {took:.0f} s")
        except TimeoutError:
            self.check(what, False,
                       {labels.get("node", "?") + " " + labels.get("state", ""): count
                        for labels, count in query("seam_leases > 0")} or query("seam_headroom_sessions"))
        docker("start", "seam-load")
