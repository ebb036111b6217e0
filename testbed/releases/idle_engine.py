"""An engine that answers at once, and needs nothing but Python."""

import http.server
import json
import threading
from typing import Any

METRICS = """vllm:num_requests_running{engine="0"} 0
vllm:num_requests_waiting{engine="0"} 0
vllm:kv_cache_usage_perc{engine="0"} 0
vllm:cache_config_info{engine="0",block_size="16",num_gpu_blocks="10000"} 1
"""


class Engine(http.server.BaseHTTPRequestHandler):
    """As much of vLLM as an agent reads and a request needs."""

    protocol_version = "HTTP/1.1"

    def answer(self, body: str) -> None:
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_GET(self) -> None:
        answers = {"/metrics": METRICS, "/v1/models": '{"data": [{"id": "tiny"}]}'}
        self.answer(answers.get(self.path, "{}"))

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        answer: dict[str, Any] = {"choices": [{"index": 0, "text": "well"}]}
        if asked.get("kv_transfer_params", {}).get("do_remote_decode"):
            kv = {"do_remote_prefill": True, "remote_block_ids": [1]}
            answer["kv_transfer_params"] = kv
        self.answer(json.dumps(answer))

    def log_message(self, format: str, *args: Any) -> None:
        pass


def engine() -> str:
    """The URL of one that runs until this program ends."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Engine)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
