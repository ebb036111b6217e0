"""One SGLang engine on a CPU without AMX. Takes the flags of `sglang.launch_server`.

The HTTP API, the scheduler, the bootstrap protocol and the KV transfer are SGLang's.
What differs:

- `sgl_kernel` is a stub whose functions raise, since it is published only for CUDA.
- Child processes are forked, so the modules are imported once and not three times.
- An idle scheduler sleeps 2 ms in each round. As shipped it takes a whole core.
- Prefill passes page numbers to Mooncake directly, and not behind a CUDA event.
"""

import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any, NoReturn

IDLE_PAUSE_S = 0.002


class NoKernels(ModuleType):
    def __getattr__(self, name: str) -> Callable[..., NoReturn]:
        if name.startswith("__"):
            raise AttributeError(name)

        def missing(*_: object, **__: object) -> NoReturn:
            raise NotImplementedError(f"{self.__name__}.{name} needs CUDA")

        return missing


def fork_children() -> None:
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = lambda *_, **__: None


def throttle_scheduler() -> None:
    scheduler = import_module("sglang.srt.managers.scheduler").Scheduler
    on_idle = scheduler.on_idle

    def pause_on_idle(self: Any) -> None:
        on_idle(self)
        time.sleep(IDLE_PAUSE_S)

    scheduler.on_idle = pause_on_idle


def avoid_cuda_events() -> None:
    sender = import_module("sglang.srt.disaggregation.mooncake.conn").MooncakeKVSender
    sender.supports_host_tensor_indices = False


def main() -> None:
    os.environ["SGLANG_USE_CPU_ENGINE"] = "1"
    sys.modules["sgl_kernel"] = NoKernels("sgl_kernel")
    launcher = import_module("sglang.launch_server")
    arguments = import_module("sglang.srt.server_args")
    throttle_scheduler()
    avoid_cuda_events()
    if "SEAM_DAMAGE_FILE" in os.environ:
        import_module("damage").prepare_sglang()
    fork_children()
    try:
        launcher.run_server(arguments.prepare_server_args(sys.argv[1:]))
    finally:
        utils = import_module("sglang.srt.utils")
        utils.kill_process_tree(os.getpid(), include_parent=False)


if __name__ == "__main__":
    main()
