"""Checks the one-command gateway in front of two llama.cpp servers. Run it with `llama`."""

import json
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import llama_model
from lib.client import send
from lib.loopback import HOST, call, free_port, get, post
from lib.processes import Process, stop_all, wait_until

CHAT = "/v1/chat/completions"


def check(holds: bool, what: str, found: object = "") -> None:
    if not holds:
        raise RuntimeError(f"FAILED: {what}: {found}")
    print(f"ok: {what}", flush=True)


def chat(topic: int, **more: Any) -> dict[str, Any]:
    """A request whose prompt shares no prefix with that of another topic."""
    messages = [{"role": "user", "content": f"{topic} is the topic of this text. " * 20}]
    return {"model": "tiny", "messages": messages, "max_tokens": 8, "temperature": 0, **more}


def streamed_text(url: str, body: dict[str, Any]) -> str:
    response = send(url, body | {"stream": True}, timeout_s=60)
    check(response.ends_with_done and not response.error, "a stream ends with [DONE]", response.error)
    return response.text


def check_responses(gateway: str, server: str) -> None:
    body = chat(0, cache_prompt=False)
    expected = post(server + CHAT, body)[1]["choices"]
    found = post(gateway + CHAT, body)[1]
    check(found.get("choices") == expected, "a response equals the server's own", found)
    text = streamed_text(gateway, body)
    check(text != "" and text == expected[0]["message"]["content"], "so does a stream", text)
    status, found = post(gateway + CHAT, chat(0, model="unlisted"))
    check(status == 200, "the only model is served under any name", found)
    status, found = post(gateway + CHAT, chat(0, messages="not a list"))
    check(status == 400, "a bad request gets the server's 400", found)


def check_affinity(gateway: str) -> None:
    for topic in range(1, 5):
        turns = [post(gateway + CHAT, chat(topic))[1]["timings"] for _ in range(3)]
        is_cached = all(turn["cache_n"] > turn["prompt_n"] for turn in turns[1:])
        check(is_cached, f"topic {topic} returns to the server that has it cached", turns)


def statuses(gateway: str, topics: range) -> set[int]:
    with ThreadPoolExecutor(len(topics)) as threads:
        return set(threads.map(lambda topic: post(gateway + CHAT, chat(topic, max_tokens=64))[0], topics))


def run(llama_server: str, programs: Path, folder: Path, processes: list[Process]) -> None:
    llama_model.write(folder / "tiny.gguf")
    *ports, port, api_port = (free_port() for _ in range(4))
    *servers, gateway, api = (f"http://{HOST}:{number}" for number in (*ports, port, api_port))
    flags = f"--alias tiny --chat-template chatml --threads 1 --ctx-size 8192 --parallel 4 --host {HOST}".split()
    for number in ports:
        command = [llama_server, "--model", str(folder / "tiny.gguf"), "--port", str(number), *flags]
        processes.append(Process("llama-server", command, folder / f"{number}.log"))
    command = [str(programs / "seam-agent"), "--worker-urls", *servers, "--port", str(port)]
    processes.append(Process("gateway", [*command, "--set", f"api.bind={HOST}:{api_port}"], folder / "gateway.log"))

    def engines() -> list[tuple[str, str, str]]:
        return [(it["kind"], it["state"], it["detail"]) for it in json.loads(get(f"{api}/v1/engines") or "[]")]

    wait_until(lambda: engines() == [("openai", "up", "")] * 2, 60, "both servers are up as openai", processes)
    check([it["id"] for it in call(f"{gateway}/v1/models")["data"]] == ["tiny"], "the model is listed")
    check_responses(gateway, servers[0])
    check_affinity(gateway)
    check(statuses(gateway, range(10, 34)) == {200}, "a burst beyond the servers' slots is served")
    processes[0].kill()
    check(statuses(gateway, range(10, 34)) == {200}, "no request fails after a server is killed")


def main() -> None:
    processes: list[Process] = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            run(sys.argv[1], Path(sys.argv[2]), Path(folder), processes)
        except RuntimeError as error:
            sys.exit("\n".join([*(process.tail() for process in processes), str(error)]))
        finally:
            stop_all(processes)
    print("passed")


if __name__ == "__main__":
    main()
