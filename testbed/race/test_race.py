"""Runs the race on mock engines, against a gateway with round robin. SEAM_BIN defaults to target/debug."""

import json
import os
import subprocess
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import servers
from lib.client import Response
from lib.loopback import HOST, call, free_port, get
from lib.processes import Process, wait_until

HERE = Path(__file__).resolve().parent
PROGRAMS = Path(os.environ.setdefault("SEAM_BIN", str(HERE / "../../target/debug")))
KEY = "the-key-of-the-engines"


class RaceTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, program: str, flags: str) -> str:
        port = free_port()
        process = Process(program, [PROGRAMS / program, *flags.split(), f"--port={port}"], self.folder / f"{port}.log")
        self.addCleanup(process.kill)
        url = f"http://{HOST}:{port}"
        wait_until(lambda: get(f"{url}/health") is not None, 60, "it serves", [process])
        return url

    def engine(self, flags: str = "") -> str:
        return self.start("seamctl", f"mock-engine --model tiny --time-scale 0 {flags}")

    def with_router(self, fleet: str) -> str:
        flags = f"{fleet} --policy round_robin --set gateway.output_check=off --set api.bind={HOST}:0"
        return f"{fleet} --router {self.start('seam-agent', flags)}"

    def race(self, flags: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        command = [str(HERE / "run"), *f"--model tiny --rounds 1 --seconds 1 --out out {flags}".split()]
        done = subprocess.run(command, cwd=self.folder, input="", capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stderr)
        return done

    def write_trace(self, *requests: tuple[int, int]) -> None:
        """Each request is a time in milliseconds and a length. All prompts begin alike."""
        rows = ({"timestamp": at, "input_length": size, "output_length": 5, "hash_ids": [1]} for at, size in requests)
        (self.folder / "trace").write_text("\n".join(map(json.dumps, rows)))

    def test_both_routers_get_the_same_work_on_engines_with_a_key(self) -> None:
        engines = [self.engine(f"--api-key {KEY} --kind {kind}") for kind in ("vllm", "sglang")]
        fleet = self.with_router(f"--worker-urls {' '.join(engines)}")
        self.assertIn("--key-file", self.race(f"{fleet} --yes", status=1).stderr)
        (self.folder / "key").write_text(KEY + "\n")
        heats = json.loads(self.race(f"{fleet} --yes --key-file key --rounds 2 --seconds 2 --json").stdout)
        self.assertEqual([heat["router"] for heat in heats], ["Seam", "your router", "your router", "Seam"])
        self.assertEqual([(heat["failed"], heat["unflushed"]) for heat in heats], [(0, [])] * 4)
        for first, second in heats[:2], heats[2:]:
            self.assertEqual(first["output_tokens"], second["output_tokens"])
        self.assertRegex((self.folder / "out/results.md").read_text(), r"tokens/s .* \*\*[\d.]+\*\* \([\d.]+ to ")
        for path in (self.folder / "out").iterdir():
            self.assertNotIn(KEY, path.read_text())

    def test_nothing_is_sent_without_consent(self) -> None:
        engine = self.engine()
        before = call(f"{engine}/mock/stats")
        done = self.race(f"--worker-urls {engine} --router {engine}", status=2)
        self.assertIn("FLUSHES", done.stderr.splitlines()[0])
        self.assertEqual(call(f"{engine}/mock/stats"), before)

    def test_without_a_flush_the_second_router_finds_nothing_cached(self) -> None:
        engine = self.engine()
        self.write_trace((0, 512))
        done = self.race(f"--worker-urls {engine} --router {engine} --yes --trace trace --no-flush --json")
        self.assertEqual(json.loads(done.stdout)[1]["hit_percent"], [0])

    def test_a_router_with_other_engines_and_a_single_round_are_pointed_out(self) -> None:
        self.write_trace((0, 512))
        table = self.race(f"--worker-urls {self.engine()} --router {self.engine()} --yes --trace trace").stdout
        self.assertIn("and 0 with your router. It may have other engines", table)
        self.assertIn("One round gives no interval", table)

    def test_a_trace_is_replayed_on_a_pair_and_its_failures_are_reported(self) -> None:
        fleet = " ".join(f"--{it} {self.engine(f'--role {it} --max-model-len 4096')}" for it in ("prefill", "decode"))
        self.write_trace((0, 600), (10, 9000), (20, 700), (5000, 600))
        table = self.race(f"{self.with_router(fleet)} --yes --trace trace").stdout
        for part in "| requests | 3 | 3 |", "| failed | 1 | 1 |", "| output tokens | 10 | 10 |", "status 400":
            self.assertIn(part, table)

    def test_bad_input_is_named(self) -> None:
        engine = self.engine()
        self.write_trace((0, 600), (10, -1))
        for flags, status, message in (
            ("--trace trace", 2, "line 2: input_length: found -1"),
            ("--rate nan", 2, "--rate: found nan"),
            ("--set gateway.retries=99", 2, "gateway.retries"),
            ("--model other", 1, "serves tiny"),
        ):
            self.assertIn(message, self.race(f"--worker-urls {engine} --router {engine} --yes {flags}", status).stderr)

    def test_an_engine_without_a_flush_route_is_explained(self) -> None:
        class NotFound(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["content-length"]))
                self.send_response_only(404)
                self.end_headers()

        server = self.enterContext(HTTPServer((HOST, 0), NotFound))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.assertIn("VLLM_SERVER_DEV_MODE", str(servers.flush(servers.Server(f"http://{HOST}:{server.server_port}"))))

    def test_a_broken_or_aborted_stream_is_a_failure(self) -> None:
        token = b'data: {"choices": [{"delta": {"content": "a"}}]}'
        for end in b"data: [DONE]", b'data: {"error": {}}', b'data: {"choices": [{"finish_reason": "abort"}]}':
            response = Response()
            response.add_line(token)
            with self.assertRaises(ValueError):
                response.add_line(end)
                response.end()


if __name__ == "__main__":
    unittest.main()
