"""Records request traces with Dynamo's frontend and mock workers, and checks what `seamctl replay` finds in them.

The workers simulate their transfers. `run` starts this script in a network namespace that has only loopback.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lib.loopback import free_port, get, request
from lib.processes import Process, wait_until

MODEL = "words"
VOCABULARY = 512
REQUESTS = 240
REQUESTS_PER_S = 10
WORKERS = {"p0": "prefill", "p1": "prefill", "d0": "decode", "d1": "decode", "d2": "decode"}


def write_model(folder: Path) -> Path:
    """Writes a model without weights, in which each number below `VOCABULARY` is one token."""
    folder.mkdir()
    vocabulary = {str(number): number for number in range(VOCABULARY)}
    tokenizer = {
        "version": "1.0",
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "0"},
        "pre_tokenizer": {"type": "Whitespace"},
        "added_tokens": [],
    }
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "max_position_embeddings": 16384,
        "vocab_size": VOCABULARY,
        "eos_token_id": 2,
        "bos_token_id": 1,
    }
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": "{{ messages[-1].content }}"}))
    return folder


class Fleet(ExitStack):
    """A frontend and its workers, which find each other through files."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.processes: list[Process] = []
        self.ids: dict[str, int] = {}

    def start(self, name: str, module: str, flags: list[str], **variables: str) -> None:
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "HF_HUB_OFFLINE": "1",
            "DYN_DISCOVERY_BACKEND": "file",
            "DYN_FILE_KV": str(self.folder / "discovery"),
            "DYN_REQUEST_PLANE": "tcp",
            "DYN_EVENT_PLANE": "zmq",
            "DYN_HTTP_HOST": "127.0.0.1",
            "DYN_TCP_RPC_HOST": "127.0.0.1",
            "DYN_TCP_RESPONSE_STREAM_HOST": "127.0.0.1",
            "DYN_EVENT_PLANE_HOST": "127.0.0.1",
            **variables,
        }
        process = Process(name, [sys.executable, "-m", module, *flags], self.folder / f"{name}.log", environment)
        self.processes.append(self.enter_context(process))

    def instances(self) -> set[int]:
        health = json.loads(get(f"{self.url}/health") or "{}")
        return {it["instance_id"] for it in health.get("instances", []) if it["endpoint"] == "generate"}

    def start_all(self, special_flags: dict[str, list[str]]) -> None:
        self.start(
            "frontend",
            "dynamo.frontend",
            ["--http-port", str(self.port), "--router-mode", "kv"],
            DYN_REQUEST_TRACE="1",
            DYN_REQUEST_TRACE_FILE_PATH=str(self.folder / "trace"),
            DYN_REQUEST_TRACE_FILE_ROLL_LINES="100",
        )
        common = ["--model-path", str(write_model(self.folder / "model")), "--model-name", MODEL]
        common += ["--speedup-ratio", "4", "--kv-bytes-per-token", "100000", "--kv-transfer-bandwidth", "10"]
        # The workers start one by one, because only the order of their appearance tells which id is whose.
        for name, role in WORKERS.items():
            self.start(name, "dynamo.mocker", [*common, "--disaggregation-mode", role, *special_flags.get(name, [])])
            wait_until(lambda: len(self.instances()) > len(self.ids), 120, f"{name} to register", self.processes)
            [self.ids[name]] = self.instances() - set(self.ids.values())
        wait_until(lambda: MODEL in (get(f"{self.url}/v1/models") or ""), 120, "the model", self.processes)
        (self.folder / "health.json").write_text(get(f"{self.url}/health") or "")
        (self.folder / "names.json").write_text(json.dumps({str(id_): name for name, id_ in self.ids.items()}))

    def complete(self, number: int, output_tokens: int) -> str:
        """Streams one completion, and returns its id."""
        generator = random.Random(number)
        words = generator.choices(range(3, VOCABULARY), k=generator.choice([300, 1500, 3000, 6000]))
        body = {"model": MODEL, "prompt": " ".join(map(str, words)), "stream": True}
        body |= {"max_tokens": output_tokens, "ignore_eos": True}
        with request(f"{self.url}/v1/completions", body, timeout_s=120) as response:
            first_event = response.read().decode().split("data: ")[1]
        return str(json.loads(first_event)["id"])

    def send_load(self, output_tokens: int) -> list[str]:
        gaps = random.Random(0)
        with ThreadPoolExecutor(32) as clients:
            answers = []
            for number in range(REQUESTS):
                answers.append(clients.submit(self.complete, number, output_tokens))
                time.sleep(gaps.expovariate(REQUESTS_PER_S))
            return [answer.result() for answer in answers]


def seamctl(*words: str | Path) -> str:
    return subprocess.run([sys.argv[1], *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def replay(folder: Path, *flags: str, workers: str = "names.json") -> Any:
    return json.loads(seamctl("replay", folder, "--workers", folder / workers, "--json", *flags))


def record(folder: Path, special_flags: dict[str, list[str]], output_tokens: int) -> list[str]:
    """Returns the ids of the responses."""
    folder.mkdir()
    with Fleet(folder) as fleet:
        fleet.start_all(special_flags)
        ids = fleet.send_load(output_tokens)

        def is_written() -> bool:
            done = subprocess.run([sys.argv[1], "replay", folder, "--json"], capture_output=True, check=False)
            return done.returncode == 0 and json.loads(done.stdout)["requests"] == REQUESTS

        wait_until(is_written, 60, "all requests in the trace", fleet.processes)
    print(seamctl("replay", folder, "--workers", folder / "names.json"))
    return ids


def check(claim: str, holds: bool) -> None:
    if not holds:
        sys.exit(f"FAILED: {claim}")
    print(f"ok: {claim}", flush=True)


def check_slow_sender(folder: Path) -> None:
    ids = record(folder, {"p1": ["--kv-transfer-bandwidth", "1"]}, output_tokens=10)
    report = replay(folder)
    check("the trace has rolled", report["files"] > 1)
    check("only the slow sender is blamed", [(it["prefill"], it["decode"]) for it in report["findings"]] == [("p1", None)])
    by_address = replay(folder, workers="health.json")["findings"][0]
    check("the frontend's health names it by its address", by_address["prefill"].startswith("127.0.0.1:"))
    check("a response's id finds its request", len(replay(folder, "--explain", ids[-1])["explained"]) == 1)
    seamctl("timeline", folder, "--workers", folder / "names.json", "--out", folder / "timeline.svg")
    check("the timeline has a lane of the slow sender", "p1&gt;d" in (folder / "timeline.svg").read_text())


def check_full_worker(folder: Path) -> None:
    record(folder, {"d2": ["--max-num-seqs", "1"]}, output_tokens=300)
    report = replay(folder)
    waits = sum(pair["in_full_worker"] for pair in report["pairs"] if pair["decode"] == "d2")
    check("requests have waited in the full worker", waits >= 3)
    check("no path is blamed for that", report["findings"] == [])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        check_slow_sender(Path(directory, "slow-sender"))
        check_full_worker(Path(directory, "full-worker"))
