#!/usr/bin/env python3
"""Writes a large request trace in Dynamo's format, to time `seamctl replay`.

It has 8 prefill and 16 decode workers. The transfers of prefill worker 3 are slow in the middle third.
"""

import argparse
import gzip
import heapq
import itertools
import random
from collections.abc import Iterator
from pathlib import Path

START_MS = 1_780_000_000_000
REQUESTS_PER_S = 200
BLOCK_TOKENS = 64
LINES_PER_SEGMENT = 125_000


def lines(requests: int) -> Iterator[str]:
    """Yields the lines in the order of the requests' ends, as a frontend writes them."""
    generator = random.Random(1)
    hashes = [str(generator.getrandbits(64)) for _ in range(100_000)]
    running: list[tuple[float, str]] = []
    received = float(START_MS)
    for number in range(requests):
        received += generator.expovariate(REQUESTS_PER_S / 1000)
        while running and running[0][0] <= received:
            yield heapq.heappop(running)[1]
        tokens = generator.randrange(200, 8000)
        output_tokens = generator.randrange(20, 400)
        prefill = generator.randrange(8)
        is_slow = prefill == 3 and requests <= 3 * number < 2 * requests
        prefill_ms = 10 + 0.04 * tokens
        handover_ms = (15 + (0.15 if is_slow else 0.015) * tokens) * generator.lognormvariate(0, 0.2)
        total_ms = 2 + prefill_ms + handover_ms + 15 * output_tokens
        first_hash = generator.randrange(len(hashes) - 200)
        blocks = ",".join(hashes[first_hash : first_hash + tokens // BLOCK_TOKENS])
        line = (
            '{"timestamp":0,"event":{"schema":"dynamo.request.trace.v1","event_type":"request_end",'
            f'"event_time_unix_ms":{received + total_ms:.0f},"request":{{"request_id":"{number:036}",'
            f'"input_tokens":{tokens},"output_tokens":{output_tokens},"cached_tokens":0,'
            f'"request_received_ms":{received:.0f},"prefill_wait_time_ms":2.0,"prefill_time_ms":{prefill_ms:.6f},'
            f'"ttft_ms":{2 + prefill_ms:.6f},"total_time_ms":{total_ms:.6f},'
            f'"kv_transfer_estimated_latency_ms":{handover_ms:.6f},'
            f'"worker":{{"prefill_worker_id":{prefill},"decode_worker_id":{100 + generator.randrange(16)}}},'
            f'"replay":{{"trace_block_size":{BLOCK_TOKENS},"input_length":{tokens},'
            f'"input_sequence_hashes":[{blocks}]}}}}}}}}\n'
        )
        heapq.heappush(running, (received + total_ms, line))
    yield from (line for _, line in sorted(running))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--requests", type=int, default=1_000_000, help="a million take about 0.9 GB")
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    remaining = lines(options.requests)
    for segment in range(-(-options.requests // LINES_PER_SEGMENT)):
        with gzip.open(options.folder / f"trace.{segment:06}.jsonl.gz", "wt", compresslevel=1) as file:
            file.writelines(itertools.islice(remaining, LINES_PER_SEGMENT))


if __name__ == "__main__":
    main()
