"""Real engines behind Seam's gateway: right answers, each from two engines, and none
lost but the streams that an engine had begun when it was killed. Started by `run`."""

import itertools
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path

import openai

from alone import ALIKE, Alone, ask_alone
from client import Answer, ask, connect
from cluster import Cluster, running
from engines import MODEL, ROOT, end_by_a_request
from load import Load
from processes import wait_until
from prompts import Prompt, Request, requests

AT_ONCE = 8
# An engine that starts takes one processor of two.
AT_ONCE_MEANWHILE = 4
SPLIT_SHARE = 0.95
VICTIM = "decode-1"
REPORTING = "decode-0"

Expected = Mapping[Prompt, Alone]


def limit_s(answers: int) -> float:
    """How long so many answers may take."""
    return 60 + 3 * answers


def row(what: str, figure: object) -> None:
    print(f"{what:<62}{figure!s:>10}", flush=True)


def ask_engines(cluster: Cluster, prompts: list[Prompt]) -> dict[Prompt, Alone]:
    """What one engine alone says to each prompt. Each decode engine is asked for its
    share of them, one at a time."""

    def pair(client: openai.OpenAI, prompt: Prompt) -> tuple[Prompt, Alone]:
        return prompt, ask_alone(client, prompt)

    loads = [
        Load(partial(pair, connect(engine.url)), prompts[n :: len(cluster.decode)], 1)
        for n, engine in enumerate(cluster.decode)
    ]
    return dict(
        itertools.chain.from_iterable(
            load.wait(limit_s(len(prompts))) for load in loads
        )
    )


def compare(answers: Iterable[Answer], expected: Expected) -> None:
    """Fails unless every answer is what one engine alone gives."""
    same, leads, wrong = 0, [], []
    for answer in answers:
        alone = expected[answer.request.prompt]
        lead = None if answer.error else alone.lead(answer)
        if lead == 0:
            same += 1
        elif lead is not None and lead < ALIKE:
            leads.append(lead)
        else:
            wrong.append(
                f"{answer.request_id}: {answer.error or repr(answer.text)}"
                f" instead of {alone.text!r}"
            )
    row("  with the same text", same)
    row("  with another word that is as likely", len(leads))
    if leads:
        row("    by how much the expected one leads, at most", f"{max(leads):.4f}")
    if wrong:
        raise RuntimeError("\n  ".join([f"{len(wrong)} wrong answers:", *wrong[:10]]))


def answer_all(cluster: Cluster, wanted: list[Request], expected: Expected) -> Answer:
    """Every request gets its right answer, almost all from two engines. Returns one."""
    before = sum(engine.pulls() for engine in cluster.decode)
    began = time.monotonic()
    load = Load(partial(ask, connect(cluster.gateway)), wanted, AT_ONCE)
    answers = load.wait(limit_s(len(wanted)))
    seconds = time.monotonic() - began
    row(f"answers, {AT_ONCE} requests at a time", len(answers))
    row("  a second", f"{len(answers) / seconds:.1f}")
    compare(answers, expected)
    split = sum(engine.pulls() for engine in cluster.decode) - before
    row("  decoded from the KV cache of a prefill engine", split)
    if split < SPLIT_SHARE * len(wanted):
        raise RuntimeError(f"only {split} of {len(wanted)} requests were split")
    return answers[-1]


def answer_alike(cluster: Cluster) -> None:
    """What clients send at all, well or badly made: the gateway answers as one engine
    alone does, and as tests expect that have none."""
    cargo = shutil.which("cargo")
    if cargo is None:
        return row("kinds of requests compared: needs cargo", "-")
    test = [cargo, "test", "--locked", "--quiet", "--test", "gateway"]
    subprocess.run([*test, "--no-run"], cwd=ROOT, check=True, timeout=1800)
    done = subprocess.run(
        [cargo, "test", "--locked", "--quiet", "--test", "gateway", "--",
         "--ignored", "--nocapture", "one_real_engine"],
        cwd=ROOT,
        env=os.environ
        | {
            "SEAM_ENGINE": cluster.decode[0].url,
            "SEAM_GATEWAY": cluster.gateway,
            "SEAM_MODEL": MODEL,
            "RUST_BACKTRACE": "0",
        },
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )  # fmt: skip
    count = re.search(r"^cases: (\d+)$", done.stdout, re.MULTILINE)
    if done.returncode != 0 or count is None:
        raise RuntimeError(
            f"answers differ:\n{done.stdout[-9000:]}{done.stderr[-9000:]}"
        )
    row("kinds of requests answered as by one engine alone", count[1])


def lose_an_engine(cluster: Cluster, wanted: list[Request], expected: Expected) -> None:
    """A decode engine dies of a request under load and is started again."""
    victim = cluster.engines[VICTIM]
    load = Load(
        partial(ask, connect(cluster.gateway)),
        itertools.cycle(wanted),
        AT_ONCE_MEANWHILE,
    )
    try:
        wait_until(lambda: victim.running() > 1, 60, f"{VICTIM} has requests to lose")
        end_by_a_request(victim, cluster.engines["prefill-0"])
        wait_until(lambda: not victim.process.runs(), 60, f"{VICTIM} ends of that")
        victim.process.kill()
        engine = cluster.start_engine(VICTIM)
        took = cluster.wait_for(engine)
        row(f"{VICTIM} dead and healthy again, after seconds", f"{took:.0f}")
        wait_until(lambda: engine.pulls() >= 5, 60, f"{VICTIM} gets requests again")
    finally:
        load.stop()
    answers = load.wait(limit_s(AT_ONCE_MEANWHILE))
    # Streams that this engine had begun are lost. All else that it had, others can do.
    taken = victim.process.log.read_text()
    lost = [
        answer
        for answer in answers
        if answer.error and answer.request.stream and answer.id and answer.id in taken
    ]
    row("answers meanwhile and until it has requests again", len(answers) - len(lost))
    compare([answer for answer in answers if answer not in lost], expected)
    row("  streams that broke off with the engine", len(lost))
    row("  decoded by the new engine", engine.pulls())


def prove(cluster: Cluster, count: int) -> None:
    began = time.monotonic()
    cluster.reporting = REPORTING
    cluster.start_engines()
    row(
        f"{len(cluster.engines)} engines healthy, after seconds",
        f"{time.monotonic() - began:.0f}",
    )
    wanted = requests(count)
    prompts = list(dict.fromkeys(request.prompt for request in wanted))
    expected = ask_engines(cluster, prompts)
    row("texts of one engine alone to compare with", len(expected))
    cluster.start_agents()
    models = [model.id for model in connect(cluster.gateway).models.list()]
    if models != [MODEL]:
        raise RuntimeError(f"the gateway's models are {models}")
    answer = answer_all(cluster, wanted, expected)
    explained = cluster.explain(answer.request_id)
    if "takes samples" not in cluster.engines[REPORTING].process.log.read_text():
        raise RuntimeError(f"no sample of the connector in {REPORTING} was taken")
    answer_alike(cluster)
    lose_an_engine(cluster, wanted, expected)
    for engine in cluster.engines.values():
        if not engine.process.runs():
            raise RuntimeError(f"{engine.name} has ended by itself")
    row("seconds for all of it", f"{time.monotonic() - began:.0f}")
    print(f"\n{explained}\n")


def main() -> int:
    installed, programs, count = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
    with running(installed, programs) as cluster:
        prove(cluster, count)
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
