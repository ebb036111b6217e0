"""Builds the command line of `seam-agent`, which alone decides what each flag means."""

import dataclasses
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import metadata
from typing import Any

from .._errors import Error

_SETTINGS = (
    # A trainer starts the router first, and then registers its engines.
    "gateway.allow_local_worker_changes=true",
    "gateway.healthy_when_empty=true",
    # It aborts on the engines, and expects every rollout back as it was then.
    "gateway.queue=engine",
    "gateway.resume=off",
    "gateway.retries=0",
    # Between rollouts an engine may have released its memory, or have partial weights.
    "gateway.output_check=off",
    # No load balancer needs time to see that this gateway stops.
    "gateway.notice=0s",
    "gateway.max_body=512MiB",
    "gateway.forward=['/skyrl/v1/generate']",
)
_MAX_BODY_BYTES = 1 << 30

# The fields whose flag has another name.
_FLAGS = {
    "decode_urls": "decode",
    "server_cert_path": "tls-cert-path",
    "server_key_path": "tls-key-path",
    "wasm_middleware_routes": "wasm-middleware-route",
}
# These are filled from the environment, but only `history_backend` puts them to use.
_STORAGE_PREFIXES = ("oracle_", "postgres_", "redis_")


def command(*flags: str) -> tuple[list[str], dict[str, str]]:
    """The command line and its environment. `flags` override the launcher's settings."""
    settings = [f"--set={setting}" for setting in _SETTINGS]
    others, key = _take_api_key(flags)
    if key or os.environ.get("SEAM_API_KEY"):
        # The key identifies the trainer, so it may register engines from any host.
        settings.append("--set=gateway.allow_worker_changes=true")
    # Every user of the host can read a command line, but not an environment.
    environment = dict(os.environ) | ({"SEAM_API_KEY": key} if key else {})
    return [_program(), "--port=30000", *settings, *others], environment


def _take_api_key(flags: Sequence[str]) -> tuple[list[str], str | None]:
    """The flags without `--api-key`, and that flag's last value."""
    others, key = [], None
    rest = list(flags)
    while rest:
        flag = rest.pop(0)
        name, has_value, value = flag.partition("=")
        if name not in ("--api-key", "--api_key"):
            others.append(flag)
            continue
        values = [value] if has_value else rest[:1]
        rest = rest if has_value else rest[1:]
        if not values or rest and not rest[0].startswith("-"):
            raise Error("--api-key: found no value or several, allowed one key")
        key = values[0]
    return others, key


def flags_of(args: object) -> Iterator[str]:
    """The flags for the address, and for each field that differs from its default."""
    if not dataclasses.is_dataclass(args) or isinstance(args, type):
        raise TypeError(
            f"args: found {type(args).__name__}, allowed the RouterArgs of "
            "sglang-router or vllm-router, as from RouterArgs.from_cli_args"
        )
    for field in dataclasses.fields(args):
        value = getattr(args, field.name)
        if value is None or field.name.startswith(_STORAGE_PREFIXES):
            continue
        if field.name in ("host", "port") or value != field.default:
            yield from _flags_of_field(field.name, value)


def _flags_of_field(name: str, value: Any) -> list[str]:
    flag = _FLAGS.get(name, name.replace("_", "-"))
    match name, value:
        case "prefill_urls", _:
            return [f"--prefill={url} {port}" for url, port in value]
        case "max_payload_size", _:
            return [f"--set=gateway.max_body={min(value, _MAX_BODY_BYTES)}B"]
        case _, bool():
            return [f"--{flag}" if value else f"--no-{flag}"]
        case _, dict():
            return [f"--{flag}={key}={item}" for key, item in value.items()]
        case _, list() | tuple():
            return [f"--{flag}={item}" for item in value]
        case _:
            return [f"--{flag}={value}"]


def _program() -> str:
    """Prefers the wheel's own program, whose environment need not be on the PATH."""
    installed = []
    with suppress(metadata.PackageNotFoundError):
        files = metadata.files("seam-orchestrator") or []
        installed = [str(file.locate()) for file in files if file.name == "seam-agent"]
    for candidate in (*installed, "seam-agent"):
        if found := shutil.which(candidate):
            return found
    raise Error("seam-agent is neither in this Python environment nor on the PATH")
