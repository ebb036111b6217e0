"""The console of a gateway without agents: first with no clients, and then with some."""

import re
from pathlib import Path

from playwright.sync_api import Page, expect

from lib.agents import Mesh, programs_dir
from lib.loopback import call, free_port, post

REQUEST = {"model": "tiny", "prompt": "Once", "max_tokens": 20}


class Watching(Mesh):
    def __init__(self) -> None:
        super().__init__(["gateway"])
        self.gateway = f"127.0.0.1:{free_port()}"
        self.urls: dict[str, str] = {}

    def begin(self) -> None:
        self.urls = {name: self.start_engine("both", time_scale=1) for name in ("good", "slow", "wrong")}
        engines = "".join(f'[[engines]]\nname = "{name}"\nurl = "{url}"\n' for name, url in self.urls.items())
        self.configure("gateway", "router", f'[gateway]\nbind = "{self.gateway}"\noutput_check = "observe"\n{engines}')
        self.start(programs_dir(), "gateway")

    def set_faults(self, name: str, **faults: float) -> None:
        call(f"{self.urls[name]}/mock/faults", faults, "PUT")


def shows_only_engines(watching: Watching, page: Page, shots: Path) -> None:
    headline = page.get_by_role("heading", level=1)
    expect(headline).to_contain_text("all well")
    watching.set_faults("slow", slow=10)
    for url in [*watching.urls.values()] * 3:
        post(f"{url}/v1/completions", REQUEST)
    expect(headline).to_contain_text("slow: engine slow")
    expect(page.locator("#basis")).to_contain_text("take it out of your router")

    watching.set_faults("wrong", garble=True)
    call(f"{watching.api['gateway']}/v1/checks", {"is_quick": True})
    expect(headline).to_contain_text("wrong gives wrong output")
    expect(page.locator("#hosts")).to_contain_text("wrong output")
    for panel in "traffic", "notable", "h-answers", "pairs", "paths", "h-orders", "recent":
        expect(page.locator(f"#{panel}")).to_be_hidden()
    page.screenshot(path=shots / "watching.png", full_page=True)

    watching.set_faults("wrong", garble=False)
    expect(page.locator('#lanes .well[title^="resolved"]')).to_be_attached()
    post(f"http://{watching.gateway}/v1/completions", REQUEST)
    expect(page.locator("#requests tbody")).to_contain_text(re.compile(r"seam-[0-9a-f]{16}.*(good|slow|wrong)"))
    page.screenshot(path=shots / "without-agents.png", full_page=True)
