"""Types for argparse."""

import argparse
from collections.abc import Callable
from typing import TypeVar

Number = TypeVar("Number", int, float)


def within(least: Number, most: Number) -> Callable[[str], Number]:
    """A number of the same type as its bounds."""

    def number(text: str) -> Number:
        value = type(least)(text)
        if not least <= value <= most:
            raise argparse.ArgumentTypeError(f"found {text}, allowed {least} to {most}")
        return value

    return number
