"""The workers' halves of three KV connectors, on top of timed_gpu.py. The schedulers' halves are vLLM's own.

No KV moves: a request waits for as long as its transfer would take.
"""

import contextlib
import json
import os
import socket
import time
from typing import Any

from vllm import envs
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingWorkerMetadata,
)
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import KVConnectorOutput

from timed_gpu import TimedGpu

# In seconds: 128 KiB for a token at 200 Gbit/s, which is also about what PCIe 4.0 x16 carries.
TRANSFER = 2e-3
PER_TOKEN = 5.2e-6 * float(os.environ.get("TIMED_LINK_FACTOR", "1"))
# A step without tokens takes this long, or an engine that only waits for transfers would spin.
EMPTY_STEP = 2e-3


class TimedLink(TimedGpu):
    """A link that carries one transfer at a time."""

    def _init_executor(self) -> None:
        super()._init_executor()
        self.link_free_at = 0.0
        self.transfers: list[tuple[float, Any]] = []

    def execute_model(self, scheduled: SchedulerOutput, non_block: bool = False) -> Any:
        super().execute_model(scheduled, non_block=True)
        if not scheduled.num_scheduled_tokens:
            self.step.ready_at += EMPTY_STEP
        self.step.output.kv_connector_output = self.exchange(scheduled.kv_connector_metadata)
        return self.sample_tokens(None, non_block)

    def exchange(self, orders: Any) -> KVConnectorOutput:
        raise NotImplementedError

    def begin(self, blocks: int, transfer: Any) -> None:
        seconds = (TRANSFER + blocks * self.cache_config.block_size * PER_TOKEN) * float(self.factor.read_text())
        self.link_free_at = max(self.link_free_at, time.monotonic()) + seconds
        self.transfers.append((self.link_free_at, transfer))

    def take_finished(self) -> list[Any]:
        """The transfers that are done when the current step is."""
        finished = [transfer for at, transfer in self.transfers if at <= self.step.ready_at]
        del self.transfers[: len(finished)]
        return finished

    def get_kv_connector_handshake_metadata(self) -> list[Any]:
        return []


class TimedNixl(TimedLink):
    """After a transfer, the decode engine sends the prefill engine a datagram that lets it free the blocks."""

    def _init_executor(self) -> None:
        super()._init_executor()
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((envs.VLLM_NIXL_SIDE_CHANNEL_HOST, envs.VLLM_NIXL_SIDE_CHANNEL_PORT))
        self.socket.setblocking(False)
        # For each request whose KV waits for a decode engine: when it expires.
        self.expiries: dict[str, float] = {}

    def exchange(self, orders: Any) -> KVConnectorOutput:
        self.expiries |= orders.reqs_to_send
        for id, pull in orders.reqs_to_recv.items():
            self.begin(sum(map(len, pull.local_block_ids)), (id, pull))
        received = set()
        for id, pull in self.take_finished():
            self.socket.sendto(pull.remote.request_id.encode(), (pull.remote.host, pull.remote.port))
            if pull.awaiting_kvs or any(pull.local_block_ids):
                received.add(id)
        freed = [id for id, expiry in self.expiries.items() if expiry <= time.perf_counter()]
        with contextlib.suppress(BlockingIOError):
            while True:
                freed.append(self.socket.recv(1024).decode())
        return KVConnectorOutput({id for id in freed if self.expiries.pop(id, None)}, received)


class TimedNixlPush(TimedNixl):
    """As in vLLM 0.36, the decode engine registers a `transfer_id`, and the prefill engine writes the KV that has it.

    The registration and the end of the write are datagrams. A KV cache that nobody registers for never expires.
    """

    def _init_executor(self) -> None:
        super()._init_executor()
        # By transfer id: the prefill request and its number of blocks; the decode request and its engine's address.
        self.computed: dict[str, tuple[str, int]] = {}
        self.registered: dict[str, tuple[str, Any]] = {}

    def exchange(self, orders: Any) -> KVConnectorOutput:
        for id, (blocks, transfer_id) in orders.push_finished_blocks.items():
            self.computed[transfer_id] = id, sum(map(len, blocks))
        for id, it in orders.push_registrations.items():
            self.notify((it["remote_host"], it["remote_port"]), id=id, transfer_id=it["transfer_id"])
        sent, received = set(), set()
        with contextlib.suppress(BlockingIOError):
            while True:
                data, sender = self.socket.recvfrom(4096)
                message = json.loads(data)
                if "transfer_id" in message:
                    self.registered[message["transfer_id"]] = message["id"], sender
                else:
                    received.add(message["id"])
        for transfer_id in self.computed.keys() & self.registered.keys():
            id, count = self.computed.pop(transfer_id)
            self.begin(count, (id, *self.registered.pop(transfer_id)))
        for id, decode_id, address in self.take_finished():
            self.notify(address, id=decode_id)
            sent.add(id)
        return KVConnectorOutput(sent, received)

    def notify(self, address: tuple[str, int], **message: str) -> None:
        self.socket.sendto(json.dumps(message).encode(), address)


class TimedOffload(TimedLink):
    """Stores run beside the forward pass, so only loads take time."""

    def exchange(self, orders: Any) -> KVConnectorOutput:
        for number, job in orders.load_jobs.items():
            self.begin(len(job.dst_spec.block_ids), (number, job.req_id))
        loaded = dict(self.take_finished())
        completed = OffloadingWorkerMetadata(dict.fromkeys([*orders.store_jobs, *loaded], 1))
        return KVConnectorOutput(finished_recving=set(loaded.values()), kv_connector_worker_meta=completed)
