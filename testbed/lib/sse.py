"""Reads server-sent events as engines send them, with each event's data on one line."""

DONE = b"[DONE]"


def data(line: bytes) -> bytes | None:
    """Returns None for a line without data, such as a keep-alive comment."""
    return line.removeprefix(b"data:").strip() if line.startswith(b"data:") else None
