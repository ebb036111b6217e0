"""The console of a gateway without agents, while the KV transfers to one rank stall now and then."""

import json
import os
import re
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page, expect

from lib.agents import Mesh, programs_dir
from lib.loopback import call, free_port, open_url
from lib.processes import until


class Jitter(Mesh):
    def __init__(self, prefill: int, decode: int) -> None:
        super().__init__(["gateway"])
        self.gateway = f"127.0.0.1:{free_port()}"
        self.roles = {f"{role}-{n}": role for role, count in (("prefill", prefill), ("decode", decode)) for n in range(count)}
        self.urls: dict[str, str] = {}

    def begin(self) -> None:
        config = f'[gateway]\nbind = "{self.gateway}"\nlocal = false\noutput_check = "off"\n'
        for name, role in self.roles.items():
            self.urls[name] = self.start_engine(role, ranks=2, time_scale=1)
            config += f'[[engines]]\nname = "{name}"\nrole = "{role}"\nurl = "{self.urls[name]}"\n'
        self.configure("gateway", "router", config)
        self.start(programs_dir(), "gateway")
        states = ["up"] * len(self.roles)
        until("all engines are up", lambda: [it["state"] for it in self.call("gateway", "GET", "engines")] == states)

    def request(self, workload: str) -> None:
        body = {"model": "tiny", "prompt": os.urandom(3_000).hex(" ", 2), "stream": True, "max_tokens": 8}
        headers = {"content-type": "application/json", "x-seam-workload": workload}
        request = urllib.request.Request(f"http://{self.gateway}/v1/completions", json.dumps(body).encode(), headers)
        with open_url(request, timeout=30) as response:
            response.read()

    @contextmanager
    def traffic(self) -> Iterator[None]:
        """Sends requests of two classes in the background. All of them must succeed."""
        done = threading.Event()

        def client(workload: str) -> None:
            while not done.wait(0.1):
                self.request(workload)

        with ThreadPoolExecutor(4) as pool:
            clients = pool.map(client, ["interactive", "batch"] * 2)
            try:
                yield
            finally:
                done.set()
            list(clients)

    def stall(self, name: str, rank: int) -> None:
        call(f"{self.urls[name]}/mock/faults", {"rank": rank, "transfers": {"stall_share": 0.4, "stall_ms": 1_500}}, "PUT")


def shows_a_jittery_rank(jitter: Jitter, page: Page, shots: Path) -> None:
    cells = page.locator("#pair-matrix button")
    expect(cells).to_contain_text(["not measured"] * 2)
    for _ in range(24):
        jitter.request("interactive")
    with jitter.traffic():
        expect(cells).to_contain_text(["healthy"] * 2)
        jitter.stall("decode-1", rank=1)
        expect(page.get_by_role("heading", level=1)).to_contain_text(re.compile(r"decode-1 rank 1 are \w+ since \d\d:\d\d"))
        expect(page.locator("#basis")).to_contain_text(re.compile("avoided by .*interactive.*within the limits of batch"))
        expect(cells).to_contain_text(["healthy", "gray on decode-1 rank 1"])
        expect(page.locator("figcaption", has_text="First token of")).to_contain_text(["batch", "interactive"])
        page.screenshot(path=shots / "console.png")

        for flags in [], ["--all"]:
            command = [str(programs_dir() / "seamctl"), "paths", *flags, "--agent", jitter.api["gateway"]]
            text = subprocess.check_output(command, text=True)
            if not re.search(r"prefill-0>decode-1/\S*rank1\S* +degraded", text):
                raise AssertionError(f"seamctl does not list the gray rank:\n{text}")

        cells.last.click()
        dialog = page.get_by_role("dialog")
        expect(dialog.locator("td:last-child b")).to_have_text(["gray"] * 2)
        expect(dialog.locator("td:nth-child(2) b", has_text="gray")).to_have_count(0)
        dialog.screenshot(path=shots / "ranks.png")
        dialog.get_by_role("button", name="Take out").click()
        page.get_by_label("Reason").fill("new optics")
        page.keyboard.press("Enter")
        expect(cells.last).to_contain_text("taken out")

    page.locator("#request-class").select_option("interactive")
    expect(page.locator("#requests td:nth-child(3)")).to_have_text(["interactive"] * 20)
