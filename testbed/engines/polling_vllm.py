"""`polling_vllm.py INSTALLED STATE PORT RANKS` runs `vllm serve` with the timer of emulated/ in place of a GPU.

Unlike the engines there, it keeps vLLM's defaults that make a poll costly: an API server for each rank, whose metrics
are merged from files at every scrape, and the access log. All processes are forked, so that eight ranks fit in memory.
"""

import multiprocessing
import os
import sys
import tempfile
from importlib import import_module
from pathlib import Path

KV_TOKENS = 65536


def main() -> None:
    installed, state, port, ranks = sys.argv[1:]
    sys.path.insert(0, str(Path(__file__).with_name("emulated")))
    fleet, model = import_module("fleet"), import_module("model")
    folder = Path(tempfile.mkdtemp(dir=state))
    model.write_model(folder / "model", Path(installed))
    (folder / "factor").write_text("1")
    os.environ |= fleet.ENVIRONMENT | {"TIMED_GPU_FACTOR": str(folder / "factor"), "VLLM_RPC_BASE_PATH": str(folder)}
    # With the development routes, a gateway's detection of the engine would make it run pip.
    del os.environ["VLLM_SERVER_DEV_MODE"]
    if int(ranks) > 1:
        # prometheus_client reads it when it is imported, and a forked server does not import it again.
        os.environ["PROMETHEUS_MULTIPROC_DIR"] = tempfile.mkdtemp(dir=folder)
    get_context = multiprocessing.get_context
    multiprocessing.get_context = lambda _=None: get_context("fork")  # type: ignore
    # As in emulated/launcher.py.
    import_module("vllm.platforms.cpu").CpuPlatform.check_and_update_config = classmethod(lambda *_: None)
    import_module("vllm.utils.system_utils").cuda_is_in_bad_fork = lambda: False  # type: ignore
    if "VLLM_USE_V2_MODEL_RUNNER" in import_module("vllm.envs").environment_variables:
        os.environ["VLLM_USE_V2_MODEL_RUNNER"] = "0"
    sys.argv[1:] = [
        "serve", str(folder / "model"), "--host", "127.0.0.1", "--port", port, "--data-parallel-size", ranks,
        "--served-model-name", model.MODEL, "--enforce-eager", "--block-size", "16",
        "--kv-cache-memory-bytes", str(KV_TOKENS * model.KV_BYTES_PER_TOKEN),
        "--distributed-executor-backend", "timed_gpu.TimedGpu",
    ]  # fmt: skip
    import_module("vllm.entrypoints.cli.main").main()


if __name__ == "__main__":
    main()
