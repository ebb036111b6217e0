"""Reads which pairs or hosts a finding of `seamctl status` blames for bad KV transfers."""

import re

NAME = r"[\w.-]+"
NAMES = rf"{NAME}(?:(?:, | and ){NAME})*"
TRANSFERS = re.compile(rf"KV transfers (?:from ({NAMES}) )?(?:to ({NAMES}) )?are\b")
# The race's engines have one rank each.
RANK = re.compile(r" rank \d+")
WIDE = re.compile(rf"KV transfers (?:between|into and out of) (many engines|racks? {NAMES}) are\b")
NETWORK = re.compile(rf"the (?:KV )?network (?:from ({NAME}) )?(?:to ({NAME}) )?(?:loses|drops|is slow)\b")
# The findings about the paths between agents.
PATH = re.compile(rf"({NAME}>{NAME})(?:/\S+)? is (?:gray|unusable)")
HOST = re.compile(rf"({NAME}) (?:is slow for everybody|is slow sending to all peers|loses traffic \w+ all peers)")


def parts(finding: str) -> set[str]:
    """Pairs as in `p0>d0`, hosts as in `p0`, and wider parts as in `rack A`. Other findings have none."""
    blamed = {*PATH.findall(finding), *HOST.findall(finding), *WIDE.findall(finding)}
    for sides in TRANSFERS.findall(RANK.sub("", finding)) + NETWORK.findall(finding):
        sources, peers = (re.split(", | and ", side) for side in sides)
        blamed |= {f"{source}>{peer}".strip(">") for source in sources for peer in peers}
    return blamed - {""}
