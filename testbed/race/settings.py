"""The other routers' versions, and the settings with which each runs in each shape."""

VERSIONS = {"vllm-router": "0.1.17", "smg": "1.13.0", "sglang-router": "0.3.2"}
SEAM = ("seam", "seam-agents")
ROUTERS = (*SEAM, *VERSIONS)

FLAGS = {
    "cache": "--policy cache_aware",
    "cache-4": "--policy cache_aware --balance-abs-threshold 4",
    "cache-8": "--policy cache_aware --balance-abs-threshold 8",
    "cache-16": "--policy cache_aware --balance-abs-threshold 16",
    # A match that is no more than the shared system prompt does not count.
    "strict-8": "--policy cache_aware --cache-threshold 0.7 --balance-abs-threshold 8",
    "cache-4-two": "--policy cache_aware --balance-abs-threshold 4 --decode-policy power_of_two",
    # Only smg has this policy.
    "cache-4-least": "--policy cache_aware --balance-abs-threshold 4 --decode-policy least_load",
    "two": "--policy power_of_two",
}

# For each shape, the settings of vllm-router, smg and sglang-router. README.md says how they were chosen.
BEST = {
    "pd": ("cache-4", "cache-4", "two"),
    "plain": ("cache", "cache-8", "cache"),
    "ranks": ("cache", "cache", "cache"),
    "plain-slow": ("cache-8", "cache-8", "cache-8"),
    "slow-pair": ("cache-4", "cache-4", "two"),
    "slow-decode": ("cache-4", "cache-4", "two"),
    "doubling": ("cache-8", "cache-8", "cache-8"),
    "agents": ("cache-8", "cache-8", "cache-8"),
}


def best(router: str, shape: str) -> str:
    """The name of a router's settings; empty for Seam, which runs with its defaults."""
    return dict(zip(VERSIONS, BEST[shape], strict=True)).get(router, "")
