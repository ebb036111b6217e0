"""Does once, in launcher.py, the work that each of many engines would repeat as it starts."""

import contextlib
from importlib import import_module

from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

# The slowest of the modules that vLLM 0.36 imports late. Other releases lack some.
MODULES = (
    "model_executor.layers.quantization.online.base",
    "v1.engine.async_llm",
    "entrypoints.anthropic.api_router",
    "entrypoints.generate.structured_decisions.api_router",
    "entrypoints.openai.chat_completion.api_router",
    "entrypoints.openai.responses.api_router",
    "entrypoints.scale_out.render.api_router",
    "entrypoints.scale_out.token_in_token_out.api_router",
)


def run() -> None:
    # vLLM caches the descriptions of its flags.
    AsyncEngineArgs.add_cli_args(FlexibleArgumentParser())
    for module in MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            import_module(f"vllm.{module}")
