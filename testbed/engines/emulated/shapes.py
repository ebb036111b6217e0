"""The shapes of the race: each is a kind of traffic and a fleet of four engines."""

from dataclasses import dataclass

# Engines and clients are this many times slower than with an H100, so that two CPUs can keep up.
DILATION = 2.5
# An H100 would have about 420,000.
KV_TOKENS = 65536


@dataclass(frozen=True)
class Shape:
    title: str
    traffic: str = "chat"
    """A key of `conversations.TRAFFIC`, "trace" or "agents"."""
    is_streamed: bool = True
    connector: str = ""
    """With "nixl", two engines prefill and two decode. With "offload", each has four times its cache in CPU memory."""
    slowness: tuple[float, ...] = (1, 1, 1, 1)
    later_slowness: tuple[float, ...] | None = None
    """It applies after a third of the time in which conversations start."""
    gateways: int = 1
    kv_tokens: int = KV_TOKENS
    block_tokens: int = 16


# Its times are not dilated, and its caches are about those of an H200. The other shapes get their load from aiperf.
AGENTS = Shape("Coding agents", "agents", kv_tokens=900_000, block_tokens=64)
MAIN = {
    "chat": Shape("Multi-turn chat"),
    "tight": Shape("Chat with tight caches", "tight"),
    "full": Shape("Overload", "full"),
    "slow": Shape("One engine turns slow", later_slowness=(1, 4, 1, 1)),
    "pd": Shape("2 prefill + 2 decode", "light", connector="nixl"),
}
SHAPES = MAIN | {
    "unstreamed": Shape("Chat, not streamed", is_streamed=False),
    "trace": Shape("Mooncake trace", "trace"),
    "unlike": Shape("Unlike GPUs", slowness=(0.75, 0.75, 1.5, 1.5)),
    "gateways": Shape("Two gateways, in overload", "full", gateways=2),
    "sustained": Shape("Overload for 100 s", "sustained"),
    "offload": Shape("Overload, with offloading", "full", connector="offload"),
}
