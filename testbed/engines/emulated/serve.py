"""Runs an emulated engine on each port until it is interrupted. Other flags go to vLLM, and must follow the ports."""

import argparse
import os
import signal
from pathlib import Path

import fleet
from model import MODEL

KV_TOKENS = 65536


def main() -> None:
    parser = argparse.ArgumentParser(prog="serve", description=__doc__, allow_abbrev=False)
    parser.add_argument("ports", nargs="+", type=int, metavar="PORT")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    args, flags = parser.parse_known_args()
    # The real model answers Seam's output check.
    os.environ["TIMED_GPU_MODEL"] = str(args.installed / "model/distilgpt2")
    with fleet.running(args.installed, KV_TOKENS, flags, ports=args.ports) as (_, engines):
        for engine in engines:
            print(f"vLLM {engine.version()} serves {MODEL} at {engine.url}, and logs to {engine.log}")
        user = "" if is_root() else " --user --preserve-credentials"
        print(f"Run clients with: nsenter --target {os.getpid()} --net{user} COMMAND", flush=True)
        signal.pause()


def is_root() -> bool:
    """False if this process is root only in the user namespace that isolate.sh creates for other users."""
    return Path("/proc/self/uid_map").read_text().split()[1] == "0"


if __name__ == "__main__":
    main()
