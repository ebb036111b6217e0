"""A fork server for vLLM: `launcher.py SOCKET` imports vLLM once, and forks an engine for each connection.

Forking saves most of an engine's start time and memory. The client sends one line of JSON with `flags`, `log`,
`environment` and its process id as `client`. The engine runs in the client's network namespace.

The engine is killed when the client closes the connection, so it cannot outlive a test that crashes.
Each further byte from the client is the number of a signal for the API server.

`--long-prompts` and `--preload` after SOCKET apply the modules of those names.
"""

import gc
import json
import os
import signal
import socketserver
import sys
import threading

from vllm import envs
from vllm.entrypoints.launchers.api_server.entry import main as serve
from vllm.platforms.cpu import CpuPlatform
from vllm.utils import system_utils

import long_prompts
import preload
from lib import namespaces, orphans


class Launcher(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = 1024


class EngineProcess(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        # The API server and the engine core that it forks are killed as one group.
        os.setsid()
        launch = json.loads(self.rfile.readline())
        threading.Thread(target=self.relay_signals, daemon=True).start()
        log = os.open(launch["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        os.dup2(log, sys.stdout.fileno())
        os.dup2(log, sys.stderr.fileno())
        os.environ.update(launch["environment"])
        namespaces.enter_that_of(launch["client"])
        sys.argv[1:] = launch["flags"]
        serve()

    def relay_signals(self) -> None:
        try:
            while number := self.connection.recv(1):
                os.kill(os.getpid(), number[0])
        finally:
            os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    orphans.signal_when_parent_exits(signal.SIGKILL)
    # vLLM's changes for CPUs would turn off asynchronous scheduling, which is the default on GPUs.
    CpuPlatform.check_and_update_config = classmethod(lambda *_: None)
    # vLLM 0.36 would spawn the engine core, without these changes, because its imports asked CUDA for devices.
    system_utils.cuda_is_in_bad_fork = lambda: False
    # vLLM 0.36 has only the second model runner, and refuses this setting.
    if "VLLM_USE_V2_MODEL_RUNNER" in envs.environment_variables:
        os.environ["VLLM_USE_V2_MODEL_RUNNER"] = "0"
    if "--long-prompts" in sys.argv:
        long_prompts.install()
    if "--preload" in sys.argv:
        preload.run()
    # A collection writes to every object that it visits, which would copy the shared pages into each engine.
    gc.freeze()
    launcher = Launcher(f"{sys.argv[1]}.new", EngineProcess)
    # Clients connect as soon as the path exists, so it must be listening by then.
    os.rename(f"{sys.argv[1]}.new", sys.argv[1])
    launcher.serve_forever()
