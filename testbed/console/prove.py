"""Uses the console (in Chromium) and seamctl on a mesh with faults, as an operator would."""

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from incident import DEAD, DRAINED, PREFILL, RECOVERING, SLOW, SLOW_NIC, TOKEN, Incident
from jitter import Jitter, shows_a_jittery_rank
from lib.agents import programs_dir
from lib.processes import until
from watching import Watching, shows_only_engines

SHOTS = Path("target/console")
MARKUP = "<img src=x onerror=alert(1)><b>&amp;"
SLOW_HOST = re.compile(rf"the network to {SLOW} is slow since \d\d:\d\d")
VERDICT = re.compile(rf"{SLOW_NIC} on {SLOW} runs at 100 of 400 Gb/s since \d\d:\d\d")
HEADLINE = re.compile(rf"{DEAD}: engine dead since \d\d:\d\d")
# Violations observed in any page.
problems: list[str] = []


def opened(browser: Browser, url: str) -> Page:
    page = browser.new_page(viewport={"width": 1280, "height": 900})
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("dialog", lambda dialog: problems.append(f"an injected script opened a dialog: {dialog.message}"))
    page.on(
        "request",
        lambda request: None if request.url.startswith(url) else problems.append(request.url),
    )
    page.goto(url)
    return page


def row(page: Page, host: str) -> Locator:
    return page.locator("#hosts tr", has=page.get_by_role("rowheader", name=host))


def finds_what_is_wrong(page: Page) -> None:
    expect(page.get_by_role("heading", level=1)).to_have_text(HEADLINE)
    expect(page.locator("#findings li", has_text=SLOW)).to_contain_text([VERDICT])
    expect(page.locator("#pairs")).to_be_hidden()
    page.get_by_role("button", name="Show the engines' transfers").click()
    expect(page.locator("#pair-matrix button").first).to_be_visible()
    expect(page.locator("#paths")).to_be_hidden()
    page.get_by_role("button", name="Show the agents' paths").click()
    expect(row(page, DEAD)).to_contain_text(re.compile(r"engine dead since \d\d:\d\d"))
    expect(row(page, RECOVERING)).to_contain_text("recovering")
    expect(row(page, DRAINED)).to_contain_text("empty now, you can stop it")
    expect(row(page, SLOW).locator(".nics .critical")).to_have_text(f"{SLOW_NIC} runs at 100 of 400 Gb/s")
    expect(page.locator("#hosts")).not_to_contain_text("full")
    expect(page.locator("#history")).to_contain_text(f"{RECOVERING} started")
    cell = page.locator(f'[data-key="hosts {PREFILL[0]}>{SLOW}"]')
    expect(cell).to_contain_text(re.compile(rf"gray.*since .*{SLOW}'s fault.*p99.*GFS"))
    cell.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("gray failure score")
    expect(page.locator(".samples i").first).to_be_visible()
    page.get_by_role("button", name=f"Take out {PREFILL[0]}>{SLOW}/r0").click()
    page.get_by_label("Reason").fill("new optics")
    page.keyboard.press("Enter")
    expect(cell).to_contain_text("taken out")
    expect(cell).to_be_focused()
    page.keyboard.press("Enter")
    page.get_by_role("dialog").get_by_role("button", name="Put back").click()
    expect(cell).to_contain_text("gray")
    page.get_by_role("button", name="What to do at SeamEngineDown").click()
    expect(page.get_by_role("dialog")).to_contain_text("dead, asleep or stuck")
    page.keyboard.press("Escape")


def shows_the_traffic(page: Page) -> None:
    for title, value in (("Time to first token", r"p50 \d.*p99 \d"), ("Time per token", r"p50 \d"), ("Cache hits", r"\d %")):
        expect(page.locator("figcaption", has_text=title)).to_contain_text(re.compile(value))
    expect(page.locator("#class-stages")).to_contain_text(re.compile(r"mean first token.*prefill.*transfer.*interactive"))
    expect(page.locator("figure").first.locator(".mark.critical").first).to_be_attached()
    expect(row(page, DEAD).locator(".ranks .critical").first).to_be_visible()
    expect(page.locator("#findings")).to_contain_text(re.compile("Evidence: .*GFS.*Action: drain it"))
    expect(page.locator("#answers")).not_to_contain_text("drain it")
    expect(page.locator("#answers")).not_to_contain_text("Why is nothing admitted?")


def explains_a_slow_request(incident: Incident, page: Page) -> None:
    incident.request(MARKUP, repeats=2_000)
    page.locator("#requests").get_by_role("button", name=MARKUP).click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(f"Request {MARKUP}")
    expect(dialog).to_contain_text(re.compile(r"mostly .*prefill on prefill-.*transfer on decode-.*decode on decode-.*lowest cost"))
    dialog.screenshot(path=SHOTS / "waterfall.png")
    dialog.get_by_role("button", name="Explain in full").click()
    expect(page.locator("#why")).to_contain_text(f"Request {MARKUP} went to prefill-")
    page.reload()


def follows_a_request(page: Page) -> None:
    page.get_by_label("Request or decision id").fill(MARKUP)
    page.keyboard.press("Enter")
    expect(page.locator("#why")).to_contain_text(f"Request {MARKUP} went to prefill-")
    expect(page.locator("#explained")).to_contain_text("candidates:")
    page.get_by_text("Recent decisions").click()
    # The list also has the gateway's own decisions, and one of those may be the newest.
    of_agent = page.locator("#decisions button", has_text=re.compile("^prefill-")).first
    decision = of_agent.inner_text()
    of_agent.click()
    expect(page.locator("#explained")).to_contain_text(f"decision {decision}")
    page.reload()


def switches_modes_and_drains(incident: Incident, page: Page) -> None:
    def modes() -> set[str]:
        question = {"workload": "release", "kv_bytes": 1, "dry_run": True}
        return {incident.call(name, "POST", "route", question)["mode"] for name in PREFILL}

    def advise(ttl: str) -> None:
        page.get_by_label("For", exact=True).fill(ttl)
        page.get_by_label("Reason").fill(MARKUP)
        page.keyboard.press("Enter")

    page.locator("#advise").press("Enter")
    advise("soon")
    expect(page.locator("#act-error")).to_contain_text("ttl")
    advise("30m")
    expect(page.locator("#orders")).to_contain_text(MARKUP)
    until("all hosts advise", lambda: modes() == {"advise"})
    incident.agents[PREFILL[0]].send_signal(signal.SIGHUP)
    expect(page.locator("#history")).to_contain_text(f"{PREFILL[0]} reloaded")
    if modes() != {"advise"}:
        problems.append("a reload has ended an order")
    page.locator("#advise").click()
    advise("2s")
    expect(page.locator("#history")).to_contain_text("order expired: every host only advises")
    expect(page.locator("#orders")).not_to_contain_text("advises")
    until("all hosts enforce again", lambda: modes() == {"enforce"})
    expect(page.locator("main img")).to_have_count(0)

    page.locator("#findings").get_by_role("button", name=f"Drain {SLOW}").click()
    page.get_by_label("Reason").fill("slow")
    page.keyboard.press("Enter")
    expect(row(page, SLOW)).to_contain_text("empty now, you can stop it")
    page.locator("#orders").get_by_role("button", name=f"Undrain {SLOW}").click()
    expect(page.locator("#findings").get_by_role("button", name=f"Drain {SLOW}")).to_be_visible()


def fits_three_screens(page: Page) -> None:
    for name, width in (("desk", 1280), ("tablet", 820), ("phone", 375)):
        page.set_viewport_size({"width": width, "height": 900})
        expect(page.get_by_role("heading", level=1)).to_have_text(HEADLINE)
        if page.evaluate("document.documentElement.scrollWidth") > width:
            problems.append(f"the page is wider than a {name}")
        for scheme in "dark", "light":
            page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
            page.screenshot(path=SHOTS / f"{name}-{scheme}.png", full_page=True)
    page.set_viewport_size({"width": 1280, "height": 880})


def stays_readable_when_large(incident: Incident, page: Page) -> None:
    """Tests only the page, by giving it an overview of 64 by 256 hosts."""
    mesh = incident.overview()

    def cell(source: int, to: int) -> dict[str, object]:
        state = "degraded_usable" if to == 77 or (source, to) == (9, 200) else "healthy"
        return {"to": f"decode-{to}", "state": state, "gbps": 400}

    mesh["rows"] = [
        {"source": f"prefill-{source}", "cells": [cell(source, n) for n in range(256)]}
        for source in range(64)
    ]
    event = f"data: {json.dumps(mesh)}\n\n"
    page.route("**/stream", lambda route: route.fulfill(body=event))
    page.reload()
    expect(page.locator("#pointed")).to_contain_text("prefill-0 > decode-77: gray")
    page.get_by_role("application").press("ArrowRight")
    expect(page.locator("#pointed")).to_contain_text("prefill-0 > decode-78: healthy")
    page.locator("section", has=page.locator("#matrix")).screenshot(
        path=SHOTS / "large.png"
    )
    page.get_by_label("Only hosts with a bad path").check()
    expect(page.get_by_role("application", name="64 by 2 hosts")).to_be_visible()
    page.unroute("**/stream")
    page.reload()


def shows_a_large_fleet(incident: Incident, page: Page) -> None:
    """Tests only the page, by giving it 100 engines of 8 ranks."""
    traffic = incident.call("gateway", "GET", "mesh/traffic")
    model = next(engine for engine in traffic["engines"] if engine["state"] == "up" and not engine["draining"])

    def rank(engine: int, number: int) -> dict[str, object]:
        slow = 4.0 if (engine, number) == (77, 3) else None
        load = {"rank": number, "requests": (engine * 7 + number * 13) % 64, "token_time_ms": 20 * (slow or 1)}
        return {**model["ranks"][0], **load, "slow": slow}

    model["agent"] = None
    traffic["engines"] = [{**model, "name": f"gpu-{n}", "ranks": [rank(n, r) for r in range(8)]} for n in range(100)]
    mesh = incident.overview()
    host = next(host for host in mesh["hosts"] if host["condition"] == "ready" and host["engine"])
    mesh["hosts"] = [{**host, "node": f"gpu-{n}"} for n in range(100)]
    page.route("**/stream", lambda route: route.fulfill(body=f"data: {json.dumps(mesh)}\n\n"))
    traffic["models"][MARKUP] = traffic["models"]["tiny"] = traffic["points"][-1][1]
    page.route("**/traffic?*", lambda route: route.fulfill(json=traffic))
    began = time.monotonic()
    page.reload()
    page.wait_for_function("() => document.querySelectorAll('.ranks span').length === 800")
    print(f"a page with 100 engines of 8 ranks loaded in {time.monotonic() - began:.2f} s")
    expect(page.locator("#hosts tbody tr").first).to_contain_text(re.compile("gpu-77.*rank 3 slow"))
    expect(page.locator("#models")).to_contain_text(MARKUP)
    page.locator("#hosts").screenshot(path=SHOTS / "fleet.png")
    page.unroute("**/traffic?*")
    page.unroute("**/stream")
    page.reload()


def enforces_access_control(incident: Incident, browser: Browser) -> None:
    page = opened(browser, incident.api["guarded"])
    for token, expected in (("another", "not this agent's token"), (TOKEN, HEADLINE)):
        page.get_by_label("API token").fill(token)
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", level=1)).to_contain_text(expected)
    page.close()

    # A mock engine serves as the foreign origin.
    page = browser.new_page()
    page.goto(incident.start_engine("both") + "/version")
    api = incident.api["decode-0"]
    read = "url => fetch(url).then(() => true, () => false)"
    act = (
        "url => fetch(url, {method: 'POST', mode: 'no-cors'}).then(() => {}, () => {})"
    )
    page.evaluate(act, f"{api}/v1/drain")
    if page.evaluate(read, f"{api}/v1/mesh"):
        problems.append("a foreign page has read the mesh")
    if incident.call("decode-0", "GET", "status")["draining"]:
        problems.append("a foreign page has drained a host")
    page.goto(api.replace("127.0.0.1", "foreign.test"))
    expect(page.locator("#stale")).to_contain_text("by localhost")
    page.close()


def seamctl_agrees(incident: Incident) -> None:
    def output(*words: str) -> str:
        """Returns seamctl's output, or nothing on failure, such as when a busy host confirms an order late."""
        command = [str(programs_dir() / "seamctl"), *words, "--agent", incident.api[DEAD]]
        done = subprocess.run(command, stdout=subprocess.PIPE, check=False, text=True)
        return "" if done.returncode else done.stdout

    def says(pattern: str, *words: str) -> None:
        until(f"seamctl {' '.join(words)}", lambda: re.search(pattern, output(*words)))

    says(rf"warning: {VERDICT.pattern}\n  Evidence: .*\n  Action: .*\n  Next: seamctl drain {SLOW}", "status", "--all")
    says(rf">{SLOW}/r0/mock +degraded\w+ +\d\d:\d\d +{SLOW}", "paths", "--all")
    says(r"^Request .* went to prefill-\d and decode-", "why", MARKUP)
    says(r"interactive", "decisions", "--all")
    says(r"every host only advises until", "mode", "advise", "--all", "--for", "30m")
    says(r"every host decides as configured", "mode", "normal", "--all")
    says(r"is taken out until", "take-out", f"{PREFILL[0]}>{SLOW}", "--reason", "why")
    says(r"quarantined for", "paths", "--all")
    says(r"is put back", "put-back", f"{PREFILL[0]}>{SLOW}")
    says(r"is empty now, you can stop it", "drain", SLOW, "--wait")
    says(r"is no longer drained|was not drained", "undrain", SLOW)

    incident.agents[PREFILL[2]].send_signal(signal.SIGSTOP)
    says(rf"{PREFILL[2]} (does not answer|is down)", "status", "--all")
    incident.agents[PREFILL[2]].send_signal(signal.SIGCONT)


def shows_when_it_is_stale(incident: Incident, page: Page) -> None:
    incident.agents["gateway"].send_signal(signal.SIGSTOP)
    expect(page.locator("#stale")).to_contain_text("Not live")
    incident.agents["gateway"].send_signal(signal.SIGCONT)
    expect(page.locator("#stale")).to_be_hidden()
    incident.stop("gateway", signal.SIGKILL)
    expect(page.locator("#stale")).to_contain_text("the agent does not answer")


def main() -> None:
    expect.set_options(timeout=60_000)
    with Incident() as incident, sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"),
            args=["--no-proxy-server", "--host-resolver-rules=MAP * 127.0.0.1"],
        )
        with Watching() as watching:
            watching.begin()
            until("the gateway responds", lambda: watching.call("gateway", "GET", "status"))
            with opened(browser, watching.api["gateway"]) as page:
                shows_only_engines(watching, page, SHOTS)
        with Jitter(prefill=1, decode=2) as jitter:
            jitter.begin()
            with opened(browser, jitter.api["gateway"]) as page:
                shows_a_jittery_rank(jitter, page, SHOTS)
        incident.begin()
        page = opened(browser, incident.api["gateway"])
        expect(page.get_by_role("heading", level=1)).to_contain_text("all well")
        incident.inject_faults()
        expect(page.locator("#findings")).to_contain_text(SLOW_HOST)
        incident.slow_down_nic()
        for number in range(40):
            incident.request(f"request-{number}")
        shows_the_traffic(page)
        fits_three_screens(page)
        finds_what_is_wrong(page)
        explains_a_slow_request(incident, page)
        follows_a_request(page)
        switches_modes_and_drains(incident, page)
        stays_readable_when_large(incident, page)
        shows_a_large_fleet(incident, page)
        enforces_access_control(incident, browser)
        seamctl_agrees(incident)
        shows_when_it_is_stale(incident, page)
        if problems:
            sys.exit("FAILED: " + "; ".join(problems))
    print(f"passed; screenshots are in {SHOTS}")


if __name__ == "__main__":
    main()
