"""Reads which pairs or hosts a finding of `seamctl status` blames for bad KV transfers."""

import re

NAME = r"[\w.-]+"
NAMES = rf"{NAME}(?:(?:, | and ){NAME})*"
TRANSFERS = re.compile(rf"KV transfers (?:from ({NAMES}) )?(?:to ({NAMES}) )?are\b")
NETWORK = re.compile(rf"the (?:KV )?network (?:from ({NAME}) )?(?:to ({NAME}) )?(?:loses|drops|is slow)\b")
# The findings about the paths between agents.
PATH = re.compile(rf"({NAME}>{NAME})(?:/\S+)? is (?:gray|unusable)")
HOST = re.compile(rf"({NAME}) (?:is slow for everybody|is slow sending to all peers|loses traffic \w+ all peers)")


def parts(finding: str) -> set[str]:
    """Pairs as in `p0>d0`, and hosts as in `p0`. Other findings have none."""
    blamed = {*PATH.findall(finding), *HOST.findall(finding)}
    for sides in TRANSFERS.findall(finding) + NETWORK.findall(finding):
        sources, peers = (re.split(", | and ", side) for side in sides)
        blamed |= {f"{source}>{peer}".strip(">") for source in sources for peer in peers}
    return blamed - {""}
