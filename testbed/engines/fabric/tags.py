"""How the engines recognize the load's requests, whatever a router does to their ids.

The last message of a prompt has a tag near its end: the vocabulary's last word as a marker, and then random words.
"""

TAG_WORDS = 3


def find(prompt: list[int], marker: int) -> list[int]:
    """The tokens after the last marker, or none."""
    if marker not in prompt:
        return []
    at = len(prompt) - prompt[::-1].index(marker)
    return prompt[at : at + TAG_WORDS]
