"""Started by `commands`, which says what it does."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from first_mesh import run_page
from lib.loopback import get, post
from lib.processes import Process, stop_all, wait_until

ROOT = Path(__file__).resolve().parents[2]
API = "http://127.0.0.1:7980"
TIMEOUT_S = 120
FIRST_MESH = ("Start the agents", "Send load", "Make a path jittery", "Read the scores", "Replay the incident")
# The addresses of gpu-0 and gpu-1 in the namespace. KV transfers between two hosts cannot use loopback addresses.
HOSTS = ("192.0.2.2", "192.0.2.3")


def blocks(page: str, heading: str) -> list[tuple[str, str]]:
    """The language and the text of each block of code in the section with this heading."""
    text = (ROOT / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^```(sh|text|toml)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def is_calm(engines: int = 2) -> bool:
    """Whether the engines have passed their first checks and are idle, as they are by the time that a person types."""
    report = json.loads(get(f"{API}/v1/checks") or "{}")
    grades = [result["grade"] for result in report.get("results", []) if not result.get("decode")]
    has_passed = grades == ["right"] * engines and not report["is_pending"]
    return has_passed and not any(it["ranks"][0]["requests"] for it in json.loads(get(f"{API}/v1/engines") or "[]"))


def require(shown: str, output: str) -> None:
    """Each line that a page shows must be in the output, apart from spacing, times, counts and what `…` leaves out."""
    for line in shown.splitlines():
        pattern = re.sub(r"(?<= )\d+(\.\d+)?(?=[ ,]|$)", "\0", " ".join(line.split()))
        pattern = re.escape(pattern).replace("\0", r"[\d.]+").replace("…", ".*")
        if not re.search(pattern, " ".join(output.split())):
            raise RuntimeError(f"the page shows {line!r}, and the output is:\n{output}")


def gateway_page(state: Path, started: list[Process]) -> None:
    """Sends a request to two mock engines, and kills one of them during a stream."""
    (_, servers), (_, banner), *rest = blocks("docs/gateway.md", "Try it without a GPU")
    started.append(Process("the first terminal", ["bash", "-ec", servers], state / "gateway.log"))
    wait_until(is_calm, TIMEOUT_S, "the gateway in front of the mock engines is ready", started)
    output = started[0].log.read_text()
    # The lines about the engines depend on which process has started first.
    require(banner.partition("Engines")[0], output)
    for language, text in rest:
        if language == "text":
            require(text, output)
        else:
            wait_until(is_calm, TIMEOUT_S, "the engines are idle", started)
            output = run(text)


def run(commands: str) -> str:
    """Returns the output of shell commands, which must succeed."""
    done = subprocess.run(["bash", "-ec", commands], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if done.returncode:
        raise RuntimeError(f"{commands}exited with status {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def readme_example(state: Path, started: list[Process], heading: str, config_name: str) -> None:
    """Defines a class, starts the servers of a section of the README, and sends its requests."""
    config, servers, requests, shown = (text for _, text in blocks("README.md", heading))
    (state / config_name).write_text(config)
    started.append(Process("the servers", ["bash", "-ec", f"{servers}wait"], state / "readme.log", cwd=state))
    engines = servers.count("mock-engine")
    wait_until(lambda: is_calm(engines), TIMEOUT_S, "the gateway with the README's class is ready", started)
    require(shown, run(requests))


def readme_demo(state: Path, started: list[Process]) -> None:
    """Through Seam, fewer chats are late beside the batch job, and fewer take the gray path."""
    command = "seamctl demo --targets"
    if f"\n{command} " not in (ROOT / "README.md").read_text():
        raise RuntimeError("the README begins with another demo")
    output = run(f"{command} --json")
    _, batch, gray = json.loads(output)["phases"]
    for phase, figure in (batch, "missed"), (gray, "missed"), (gray, "on_gray_path"):
        if 2 * phase["seam"][figure] > phase["round_robin"][figure]:
            raise RuntimeError(f"Seam does not halve {figure} in the phase {phase['phase']}:\n{output}")


def readme_target(state: Path, started: list[Process]) -> None:
    readme_example(state, started, "Hold a target beside a batch job", "chat.toml")


def readme_class(state: Path, started: list[Process]) -> None:
    readme_example(state, started, "Keep a class off a jittery path", "voice.toml")


def first_mesh(state: Path, started: list[Process]) -> None:
    page = [block for heading in FIRST_MESH for block in blocks("docs/tutorial.md", heading)]
    (_, start), *_ = page
    if start not in (ROOT / "README.md").read_text():
        raise RuntimeError("the README and docs/tutorial.md start the mesh with different commands")
    run_page(page, state, started, require)


def readme_pool(state: Path, started: list[Process]) -> None:
    readme(state, started, ("both", "both"))


def readme_prefill_and_decode(state: Path, started: list[Process]) -> None:
    readme(state, started, ("prefill", "decode"))


def readme(state: Path, started: list[Process], roles: tuple[str, str]) -> None:
    """Examines, watches and routes to two engines with these roles."""
    for host, role in zip(HOSTS, roles, strict=True):
        engine = ["seamctl", "mock-engine", "--host", host, "--port", "8000", "--role", role]
        started.append(Process(host, engine, state / "readme.log"))
    ((fleet, *steps),) = (text.splitlines() for _, text in blocks("README.md", "Use your own engines"))
    if "\ncargo install --locked --path . " not in (ROOT / "README.md").read_text():
        raise RuntimeError("the README installs the programs with another command")
    if "both" in roles:
        fleet = fleet.replace("--prefill", "--worker-urls").replace("--decode", "")
    examine, watch, gateway = (f"{fleet}\nexec {step}" for step in steps)
    started.append(Process("the watcher", ["bash", "-ec", watch], state / "readme.log"))
    wait_until(is_calm, TIMEOUT_S, "the watcher of the README has checked the engines", started)
    stop_all([started.pop()])
    subprocess.run(["bash", "-ec", examine], timeout=TIMEOUT_S, check=True)
    started.append(Process("the gateway", ["bash", "-ec", gateway], state / "readme.log"))
    wait_until(is_calm, TIMEOUT_S, "the gateway of the README is ready", started)
    status, response = post("http://127.0.0.1:7985/v1/completions", {"model": "tiny", "prompt": "Once"})
    if status != 200:
        raise RuntimeError(f"the gateway of the README returned {status}: {response}")


def main() -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    for host in HOSTS:
        subprocess.run(["sh", "-c", f"PATH=$PATH:/sbin:/usr/sbin ip address add {host} dev lo"], check=True)
    with tempfile.NamedTemporaryFile() as hosts:
        Path(hosts.name).write_text(f"127.0.0.1 localhost\n{HOSTS[0]} gpu-0\n{HOSTS[1]} gpu-1\n")
        subprocess.run(["mount", "--bind", hosts.name, "/etc/hosts"], check=True)
    readme_pages = readme_demo, readme_target, readme_class, readme_pool, readme_prefill_and_decode
    for page in gateway_page, first_mesh, *readme_pages:
        with tempfile.TemporaryDirectory(prefix="seam-commands-") as state:
            started: list[Process] = []
            try:
                page(Path(state), started)
            except (RuntimeError, subprocess.SubprocessError) as error:
                sys.exit("\n".join([*(process.tail() for process in started[-1:]), f"FAILED: {error}"]))
            finally:
                stop_all(started)
        print(f"ok: {page.__name__.replace('_', ' ')}")


if __name__ == "__main__":
    main()
