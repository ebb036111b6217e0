"""Measures the cost of an open console page in a large mesh on one machine. A fifth of the hosts are prefill hosts."""

import shutil
import sys
import time
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from lib.agents import Mesh, programs_dir
from lib.processes import reached

SECONDS = 20
# Timer slack in nanoseconds for all agents except the queried one. Each agent wakes 200 times a second to measure its
# own lateness, which would otherwise saturate two CPUs.
SLACK_NS = 200_000_000
# All hosts share this machine's CPUs, so they probe rarely.
RAIL = """
    [transfer]
    mover = "engine"
    [probe]
    budget_per_s = 1
    bulk = "0B"
    [[rails]]
    name = "r0"
    bind = "127.0.0.1:0"
    """


def share(pids: list[int]) -> list[float]:
    """Measures each process's CPU use over the next few seconds, in percent of a core."""

    def used(pid: int) -> int:
        threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    before = [used(pid) for pid in pids]
    time.sleep(SECONDS)
    return [(used(pid) - was) / SECONDS / 1e7 for pid, was in zip(pids, before)]


def main() -> None:
    argument = sys.argv[1] if len(sys.argv) > 1 else "64"
    if not argument.isdecimal() or not 8 <= int(argument) <= 400:
        sys.exit(f"agents: found {argument!r}, allowed 8 to 400")
    count = int(argument)
    roles = {f"decode-{number}": "decode" for number in range(count - count // 5)}
    roles |= {f"prefill-{number}": "prefill" for number in range(count // 5)}
    with Mesh(roles, size="wan") as mesh, sync_playwright() as playwright:
        capacity = '[decode]\npool = "default"\nmax_sessions = 8\nkv_bytes = "1GiB"'
        queried, slack = "prefill-0", Path("/proc/self/timerslack_ns")
        for name, role in roles.items():
            mesh.configure(name, role, RAIL + capacity * (role == "decode"))
            slack.write_text("0" if name == queried else str(SLACK_NS))
            mesh.start(programs_dir(), name)
            slack.write_text("0")
            time.sleep(0.1)
        if not reached(
            lambda: mesh.call(queried, "GET", "status")["members_alive"] == count, 60
        ):
            sys.exit(
                "FAILED: the agents did not form a mesh: too many for this machine?"
            )
        pids = [mesh.agents[queried].pid]
        pids += [agent.pid for name, agent in mesh.agents.items() if name != queried]
        time.sleep(SECONDS)
        without = share(pids)
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page()
        for view in ("first", "second", "third"):
            page.goto("about:blank")
            time.sleep(6)
            began = time.monotonic()
            page.goto(mesh.api[queried])
            page.wait_for_function("() => document.querySelector('#hosts tr')")
            took = time.monotonic() - began
            ready = page.locator("#hosts .ready").count()
            print(f"{view} view after {took:.2f} s, {ready} of {count} hosts ready")
        watched = share(pids)
        expect(page.locator("#age")).to_contain_text("live")
        more = [now - was for now, was in zip(watched, without)]
        print(
            f"the queried agent takes {watched[0]:.2f} % of a core, {without[0]:.2f} % without a page"
        )
        print(f"each other agent takes {sum(more[1:]) / len(more[1:]):.3f} % more")


if __name__ == "__main__":
    main()
