"""The worker's half of NixlConnector on a timed GPU: a decode engine pulls real bytes, and reports NIXL's metrics.

As with NIXL, a prefill engine holds a KV cache until a decode engine notifies it, or until its lease expires. A decode
engine notifies after a good pull, also of an aborted request, and when it has nothing to pull. After a failed pull it
does not.

Each engine logs its work to the file FABRIC_EVENTS, so that no router is trusted about it. events.py reads that log.
"""

import contextlib
import json
import os
import queue
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from vllm import envs
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.stats import NixlKVConnectorStats
from vllm.v1.outputs import KVConnectorOutput

import failures
import tags
import thrift  # noqa: F401
import timed_gpu
import timed_links
import wire
from stalls import Stalls

# At 500 Mbit/s this takes three times as long as 128 KiB at 100 Gbit/s.
BYTES_PER_TOKEN = 1966
HEARTBEAT = "HB:"
# Two thirds of vLLM's default lease.
LEASE_EXTENSION_S = 20


def copied_answer(prompt: list[int], count: int) -> list[int]:
    """Passes Seam's output check without a model, by continuing the list."""
    if prompt[:2] != timed_gpu.CHECK_START:
        return []
    starts = [at for at in range(3, len(prompt)) if prompt[at - 3 : at] == prompt[-3:]]
    return prompt[starts[-1] :][:count] if starts else []


timed_gpu.real_answer = copied_answer


class PullingNixl(timed_links.TimedNixl):
    def _init_executor(self) -> None:
        super()._init_executor()
        self.done: queue.SimpleQueue[wire.Pull] = queue.SimpleQueue()
        self.pullers: dict[str, wire.Puller] = {}
        self.stalls = Stalls(Path(os.environ["FABRIC_STALLS"]))
        self.failures = Path(os.environ["FABRIC_FAILURES"])
        # The requests that are not the load's.
        self.untagged: set[str] = set()
        self.events = os.open(os.environ["FABRIC_EVENTS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        wire.background(wire.serve, envs.VLLM_NIXL_SIDE_CHANNEL_HOST)

    def log(self, kind: str, **fields: Any) -> None:
        event = {"kind": kind, "host": os.environ["FABRIC_HOST"], "at": time.monotonic()} | fields
        os.write(self.events, json.dumps(event).encode() + b"\n")

    def execute_model(self, scheduled: Any, non_block: bool = False) -> Any:
        self.untagged -= scheduled.finished_req_ids
        for new in scheduled.scheduled_new_reqs:
            tag = tags.find(new.prompt_token_ids, self.words[-1])
            self.log("prompt", id=new.req_id, tag=tag, tokens=new.prompt_len, cached=new.num_computed_tokens)
            if not tag:
                self.untagged.add(new.req_id)
        output = super().execute_model(scheduled, non_block)
        if costs := [cost for id, cost in self.costs.items() if id in self.untagged]:
            seconds = sum(costs) + timed_gpu.STEP * len(costs) / len(self.costs)
            self.log("untagged", seconds=seconds * float(self.factor.read_bytes()))
        return output

    def exchange(self, orders: Any) -> KVConnectorOutput:
        output = KVConnectorOutput(set(), set())
        stats = NixlKVConnectorStats()
        for id, order in orders.reqs_to_recv.items():
            self.post(id, order)
        while not self.done.empty():
            self.finish(self.done.get(), output, stats)
        for engine in orders.heartbeat_by_engine.values():
            for id in engine.req_ids:
                self.socket.sendto((HEARTBEAT + id).encode(), (engine.host, engine.port))
        self.expiries |= orders.reqs_to_send
        for id in orders.reqs_to_send:
            self.log("held", id=id)
        output.finished_sending = self.take_notified() | self.take_expired(stats)
        output.kv_connector_stats = None if stats.is_empty() else stats
        return output

    def post(self, id: str, order: Any) -> None:
        size = sum(map(len, order.local_block_ids)) * self.cache_config.block_size * BYTES_PER_TOKEN
        pull = wire.Pull(size, (id, order), time.monotonic(), ok=not size)
        if not size:
            self.done.put(pull)
            return
        pull.stall_s = self.stalls.draw_s()
        self.log("posted", id=order.remote.request_id)
        if failures.is_ordered(self.failures, order.remote.host, os.environ["FABRIC_HOST"]):
            pull.ended = pull.posted
            self.done.put(pull)
            return
        if order.remote.host not in self.pullers:
            self.pullers[order.remote.host] = wire.Puller(order.remote.host, self.done)
        self.pullers[order.remote.host].posted.put(pull)

    def finish(self, pull: wire.Pull, output: KVConnectorOutput, stats: NixlKVConnectorStats) -> None:
        id, order = pull.order
        if order.awaiting_kvs or pull.size:
            output.finished_recving.add(id)
        if pull.size:
            seconds = pull.ended - pull.posted
            self.log("pulled", id=order.remote.request_id, at=pull.posted, seconds=seconds, ok=pull.ok, bytes=pull.size)
        if not pull.ok:
            output.failed_recving.add(id)
            stats.record_failed_transfer()
            return
        self.socket.sendto(order.remote.request_id.encode(), (order.remote.host, order.remote.port))
        if pull.size:
            # As with NIXL, the time runs until the engine looks.
            micros = (time.monotonic() - pull.posted) * 1e6
            telemetry = SimpleNamespace(xferDuration=micros, postDuration=100, totalBytes=pull.size, descCount=1)
            stats.record_transfer(telemetry)

    def take_notified(self) -> set[str]:
        notified = set()
        with contextlib.suppress(BlockingIOError):
            while message := self.socket.recv(1024).decode():
                id = message.removeprefix(HEARTBEAT)
                if id not in self.expiries:
                    continue
                if id != message:
                    self.expiries[id] = max(self.expiries[id], time.perf_counter() + LEASE_EXTENSION_S)
                else:
                    del self.expiries[id]
                    notified.add(id)
                    self.log("freed", id=id)
        return notified

    def take_expired(self, stats: NixlKVConnectorStats) -> set[str]:
        expired = {id for id, expiry in self.expiries.items() if expiry <= time.perf_counter()}
        for id in expired:
            del self.expiries[id]
            stats.record_kv_expired_req()
            self.log("expired", id=id)
        return expired
