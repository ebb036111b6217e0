"""Writes a shape's requests as a dataset, sends them with NVIDIA's aiperf, and reads its records."""

import gzip
import itertools
import json
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import conversations
from lib.venvs import pinned_program
from model import MODEL, words
from shapes import DILATION, Shape

AIPERF_VERSION = "0.13.0"
FLAGS = "--endpoint-type chat --custom-dataset-type mooncake_trace --fixed-schedule --use-server-token-count"
FLAGS += " --request-timeout-seconds 120 --workers-max 1 --record-processors 1"
FLAGS += " --no-gpu-telemetry --no-server-metrics --ui none"

TRACE = "mooncake_conversation.jsonl.gz"
# The trace's blocks have 512 tokens. Its prompts and answers are shrunk about as much as the caches are.
TRACE_SHRINK = 8
TRACE_REQUESTS = 400
TRACE_SECONDS = 14


def aiperf() -> Path:
    """Installs aiperf if necessary."""
    return pinned_program("aiperf", AIPERF_VERSION)


def trace_path() -> Path:
    return Path(os.environ.get("SEAM_TRACE_DIR", "")) / TRACE


def write_dataset(shape: Shape, seed: int, tokenizer: Path, path: Path) -> int:
    """Returns the number of requests."""
    vocabulary = list(words(tokenizer))

    def text(name: object, tokens: int) -> str:
        return "".join(random.Random(f"{seed} {name}").choices(vocabulary, k=tokens))

    sessions = _trace(seed, text) if shape.traffic == "trace" else _generated(shape.traffic, seed, text)
    lines = [json.dumps({"session_id": str(number)} | turn) for number, turns in enumerate(sessions) for turn in turns]
    path.write_text("".join(f"{line}\n" for line in lines))
    return len(lines)


def _generated(name: str, seed: int, text: Callable[[object, int], str]) -> Iterator[list[Any]]:
    traffic = conversations.TRAFFIC[name]
    # aiperf's scheduled datasets have no system messages, so the system prompt begins the first user message.
    system = text("system", traffic.system_tokens)
    for number, conversation in enumerate(conversations.generate(traffic, seed)):
        yield [
            {
                "text_input": system * (at == 0) + text((number, at), turn.new_tokens),
                "output_length": turn.output_tokens,
            }
            | ({"delay": _ms(turn.pause_s)} if at else {"timestamp": _ms(conversation.start_s)})
            for at, turn in enumerate(conversation.turns)
        ]


def _trace(seed: int, text: Callable[[object, int], str]) -> Iterator[list[Any]]:
    """Takes an eighth of the trace's conversations, which all differ by their second block, with Poisson arrivals."""
    with gzip.open(trace_path(), "rt") as file:
        chosen = (it for it in map(json.loads, file) if sum(it["hash_ids"][:2]) % 8 == seed % 8)
        requests = list(itertools.islice(chosen, TRACE_REQUESTS))
    rng, now_s = random.Random(seed), 0.0
    for request in requests:
        prompt = "".join(text(block, 512 // TRACE_SHRINK) for block in request["hash_ids"])
        output_tokens = max(2, request["output_length"] // TRACE_SHRINK)
        yield [{"text_input": prompt, "output_length": output_tokens, "timestamp": _ms(now_s)}]
        now_s += rng.expovariate(TRACE_REQUESTS / TRACE_SECONDS)


def _ms(h100_seconds: float) -> int:
    return round(h100_seconds * DILATION * 1000)


def send(url: str, shape: Shape, dataset: Path, tokenizer: Path, folder: Path, on_start: Callable[[], None]) -> None:
    """Calls `on_start` when the first request is sent."""
    command: list[str | Path] = [aiperf(), "profile", "-m", MODEL, "--url", url, *FLAGS.split()]
    command += ["--input-file", dataset, "--tokenizer", tokenizer, "--artifact-dir", folder]
    command += ["--streaming"] * shape.is_streamed
    # The balancer in front of several gateways balances connections.
    command += ["--connection-reuse-strategy", "never"] * (shape.gateways > 1)
    environment = os.environ | {"AIPERF_DATASET_MMAP_CACHE_DIR": str(dataset.with_name("aiperf-cache"))}
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            for line in process.stdout or ():
                if "System is PROFILING" in line:
                    on_start()
        except KeyboardInterrupt:
            process.terminate()
            raise
    if not (folder / "profile_export.jsonl").exists():
        raise RuntimeError(f"aiperf failed: see {folder}/logs")


def read_served(folder: Path) -> list[Any]:
    """aiperf's records of the requests that were served."""
    records = map(json.loads, (folder / "profile_export.jsonl").read_text().splitlines())
    return [record for record in records if not record.get("error")]


def span_s(served: list[Any]) -> tuple[float, float]:
    """The times of the first request and the last answer, since the Unix epoch."""
    times = [record["metadata"][key] / 1e9 for record in served for key in ("request_start_ns", "request_end_ns")]
    return min(times), max(times)


def summarize(served: list[Any]) -> dict[str, Any]:
    """The throughput, and each request's times in milliseconds."""

    def values(metric: str, records: list[Any]) -> list[int]:
        return [round(record["metrics"][metric]["value"]) for record in records if metric in record["metrics"]]

    start_s, end_s = span_s(served)
    new = [record for record in served if record["metadata"]["turn_index"] == 0]
    return {
        "tokens_per_s": round(sum(values("output_sequence_length", served)) / (end_s - start_s), 1),
        "first_ms": values("time_to_first_token", served),
        "new_first_ms": values("time_to_first_token", new),
        "whole_ms": values("request_latency", served),
    }
