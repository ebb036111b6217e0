"""vLLM's NixlConnector, extended to report each KV fetch to the local agent.

For decode engines of vLLM 0.32, with this directory on PYTHONPATH:

    {"kv_connector": "NixlConnector", "kv_connector_module_path": "seam_connector", ...}

The `engine_id` of every engine begins with its agent's `node.name` and an @.
SEAM_AGENT is the agent's URL; SEAM_TOKEN or SEAM_TOKEN_FILE gives its token, if any.
`seam_orchestrator` in this directory is a symlink to Seam's Python client: copy the
directory with `cp -rL`, or install the wheel.
"""

import json
import logging
import os
import queue
import threading
from typing import Any

import seam_orchestrator as seam
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import (
    NixlPullConnector,
)

MAX_UNSENT = 1_000
TIMEOUT_S = 5

log = logging.getLogger("vllm.seam")


class Agent:
    """Sends samples to the agent without blocking an engine step."""

    def __init__(self) -> None:
        self._url = os.environ.get("SEAM_AGENT", seam.DEFAULT_AGENT).rstrip("/")
        self._unsent: queue.Queue[seam.Sample] = queue.Queue(MAX_UNSENT)
        self._lost = 0
        threading.Thread(target=self._send, name="seam", daemon=True).start()

    def tell(self, sample: seam.Sample) -> None:
        try:
            self._unsent.put_nowait(sample)
        except queue.Full:
            self._lose("too many wait")

    def _send(self) -> None:
        client = None
        is_first = True
        while True:
            sample = self._unsent.get()
            try:
                # Created here, so a bad URL or token loses samples, not the engine.
                client = client or seam.Client(self._url, timeout_s=TIMEOUT_S)
                [verdict] = client.samples([sample])
                if not verdict["accepted"]:
                    self._lose(str(verdict.get("reason")))
                elif is_first:
                    is_first = False
                    first = json.dumps([sample])
                    log.info("%s takes samples, the first: %s", self._url, first)
            except (seam.Error, OSError, ValueError) as error:
                self._lose(str(error))

    def _lose(self, why: str) -> None:
        self._lost += 1
        # Log at exponentially growing intervals.
        if self._lost.bit_count() == 1:
            log.warning("%s has not taken %d samples: %s", self._url, self._lost, why)


class Watch:
    """Wraps the step in which a worker polls its transfers."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self._look = worker._pop_done_transfers
        self._agent = Agent()

    def __call__(self, transfers: dict[str, list[int]]) -> tuple[set[str], set[str]]:
        done: set[str] = set()
        failed: set[str] = set()
        # NIXL's statistics do not name the request, so poll each request separately.
        for request, handles in list(transfers.items()):
            figures = self._worker.xfer_stats.data
            known, left = len(figures["transfer_duration"]), {request: handles}
            has_ended, has_failed = self._look(left)
            done |= has_ended
            failed |= has_failed
            del transfers[request]
            transfers |= left
            seconds = figures["transfer_duration"][known:]
            meta = self._worker._recving_metadata.get(request)
            if meta and (seconds or has_failed):
                size = sum(figures["bytes_transferred"][known:])
                self._agent.tell(
                    {
                        "source": meta.remote.engine_id.partition("@")[0],
                        "destination": self._worker.engine_id.partition("@")[0],
                        "duration_ms": max(seconds, default=0) * 1e3,
                        "bytes": size,
                        # Only their count is known until they complete.
                        "inflight_bytes": size * (len(transfers) + len(done) - 1),
                        "outcome": "error" if has_failed else "ok",
                    }
                )
        return done, failed


class NixlConnector(NixlPullConnector):  # type: ignore[misc]
    """Keeps vLLM's class name, which vLLM uses to choose the KV layout."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        worker = self.connector_worker
        # All ranks fetch at once, so each would report the same delay.
        if worker is not None and worker.tp_rank == 0:
            worker._pop_done_transfers = Watch(worker)
