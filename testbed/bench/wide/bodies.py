"""Request bodies of a given size. Each prompt has its own beginning, so that no engine has it cached."""

import uuid

from lib.client import Json, chat
from rig import MODEL

SENTENCE = "The contract ends in May, and nobody has read its last page.\n"
# This is long enough for the gateway to split the request.
PROMPT_BYTES = 2000


def text(length: int = PROMPT_BYTES, sentence: str = SENTENCE) -> str:
    return (uuid.uuid4().hex + sentence * (length // len(sentence) + 1))[:length]


def long_text(length: int) -> Json:
    return chat(MODEL, text(length), 4)


def escaped_text(characters: int) -> Json:
    return chat(MODEL, text(characters, "合同五月到期"), 4)


def many_messages(count: int) -> Json:
    messages = [{"role": "assistant" if number % 2 else "user", "content": SENTENCE} for number in range(count)]
    return chat(MODEL, [{"role": "system", "content": text()}, *messages], 4)


def many_tools(count: int) -> Json:
    parameters = {"type": "object", "properties": {"path": {"type": "string", "description": SENTENCE}}}
    tools = []
    for number in range(count):
        function = {"name": f"tool_{number}", "description": SENTENCE * 4, "parameters": parameters}
        tools.append({"type": "function", "function": function})
    return chat(MODEL, text(), 4, tools=tools)


def many_choices(count: int) -> Json:
    return chat(MODEL, text(20_000), 4, stream=False, n=count)


def long_stream(tokens: int) -> Json:
    return chat(MODEL, text(), tokens)


def token_ids(count: int) -> list[int]:
    first = uuid.uuid4().int
    return [(first + 7 * number) % 30_000 for number in range(count)]


def prompt_of_ids(count: int) -> Json:
    return {"model": MODEL, "prompt": token_ids(count), "max_tokens": 4}


def many_prompts(count: int) -> Json:
    return {"model": MODEL, "prompt": [text() for _ in range(count)], "max_tokens": 4}


def logprobs(tokens: int) -> Json:
    return {"model": MODEL, "prompt": text(), "max_tokens": tokens, "logprobs": 5}


def merged_logprobs(tokens: int) -> Json:
    return {**logprobs(tokens), "n": 8}


def responses_stream(tokens: int) -> Json:
    return {"model": MODEL, "input": text(), "max_output_tokens": tokens, "stream": True}


def vllm_generate(count: int) -> Json:
    return {"model": MODEL, "token_ids": token_ids(count), "sampling_params": {"max_tokens": 4}}


def sglang_stream(tokens: int) -> Json:
    """Each event repeats the output so far, so the response grows with the square of its tokens."""
    return {"text": text(), "sampling_params": {"max_new_tokens": tokens}, "stream": True}


def sglang_batch(count: int) -> Json:
    return {"text": [text() for _ in range(count)], "sampling_params": {"max_new_tokens": 4}}


def tokenize(length: int) -> Json:
    return {"model": MODEL, "prompt": text(length)}
