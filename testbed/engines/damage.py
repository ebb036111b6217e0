"""Damages a running engine from within, as the file in SEAM_DAMAGE_FILE says.

The file has a JSON object. `weights` is a key of `FAULTS`, `rank` limits that to one data-parallel rank, and
`transfers_from` makes a decode engine read the wrong blocks from the prefill engine with that name. `slow` makes each
step of vLLM take so many times as long. When the engine has applied a change, it writes the same text to the file with
the suffix `.RANK`.
"""

import json
import os
import threading
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

VARIABLE = "SEAM_DAMAGE_FILE"
POLL_S = 0.05
# The standard deviation of the noise, as a share of each matrix's own.
NOISE = 0.3
# Fewer than any engine here has.
KV_BLOCKS = 100


def one_nan(matrices: list[Any]) -> None:
    matrices[len(matrices) // 2][0, 0] = float("nan")


def zeroed_layers(matrices: list[Any]) -> None:
    for matrix in matrices[: len(matrices) // 3]:
        matrix.zero_()


def noise(matrices: list[Any]) -> None:
    torch = import_module("torch")
    generator = torch.Generator().manual_seed(1)
    for matrix in matrices:
        matrix += torch.randn(matrix.shape, generator=generator) * matrix.std() * NOISE


FAULTS: dict[str, Callable[[list[Any]], None]] = {"nan": one_nan, "zero": zeroed_layers, "noise": noise}


def watch(model: Any, rank: int) -> None:
    """Keeps the matrices of the model's layers as damaged as the file says."""
    file = Path(os.environ[VARIABLE])
    matrices = [it.data for name, it in model.named_parameters() if it.ndim == 2 and (".h." in name or "layers" in name)]
    if not matrices or not all(matrix.numel() for matrix in matrices):
        raise RuntimeError("the model's weights are not where they can be changed")
    healthy = [matrix.clone() for matrix in matrices]

    def follow() -> None:
        applied = None
        with import_module("torch").inference_mode():
            while True:
                if (text := file.read_text()) != applied:
                    wanted = json.loads(text)
                    for matrix, saved in zip(matrices, healthy):
                        matrix.copy_(saved)
                    if "weights" in wanted and wanted.get("rank", rank) == rank:
                        FAULTS[wanted["weights"]](matrices)
                    file.with_suffix(f".{rank}").write_text(applied := text)
                time.sleep(POLL_S)

    threading.Thread(target=follow, daemon=True).start()


def after_loading(owner: Any, then: Callable[[Any], None]) -> None:
    load = owner.load_model

    def load_and_watch(self: Any, *arguments: Any, **named: Any) -> None:
        load(self, *arguments, **named)
        then(self)

    owner.load_model = load_and_watch


def prepare_vllm() -> None:
    # oneDNN keeps a copy of each matrix that cannot be changed.
    operations: Any = import_module("vllm._custom_ops")
    operations._supports_onednn = False
    worker = import_module("vllm.v1.worker.cpu_worker").CPUWorker
    after_loading(worker, lambda it: watch(it.get_model(), it.parallel_config.data_parallel_index))
    execute = worker.execute_model

    def execute_slowly(*arguments: Any, **named: Any) -> Any:
        factor, began = json.loads(Path(os.environ[VARIABLE]).read_text()).get("slow", 1), time.monotonic()
        output = execute(*arguments, **named)
        time.sleep((factor - 1) * (time.monotonic() - began))
        return output

    worker.execute_model = execute_slowly

    connector = import_module("vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector").NixlBaseConnector
    allocated = connector.update_state_after_alloc

    def read_other_blocks(self: Any, request: Any, *arguments: Any) -> Any:
        source = json.loads(Path(os.environ[VARIABLE]).read_text()).get("transfers_from")
        transfer = request.kv_transfer_params or {}
        if transfer.get("do_remote_prefill") and transfer["remote_engine_id"].startswith(f"{source}@"):
            groups = transfer["remote_block_ids"]
            transfer["remote_block_ids"] = [[(it + KV_BLOCKS // 2) % KV_BLOCKS for it in group] for group in groups]
        return allocated(self, request, *arguments)

    connector.update_state_after_alloc = read_other_blocks


def prepare_sglang() -> None:
    runner = import_module("sglang.srt.model_executor.model_runner").ModelRunner
    after_loading(runner, lambda it: watch(it.model, 0))
