"""Asks the scripted model through OpenAI's and Anthropic's libraries, and judges what they return."""

import json
from dataclasses import dataclass, field
from typing import Any

import anthropic
import openai

import script
from model import MODEL

Json = dict[str, Any]
# The libraries would hide a failure before the first event.
OPENAI = openai.AsyncOpenAI(api_key="none", timeout=120, max_retries=0)
ANTHROPIC = anthropic.AsyncAnthropic(api_key="none", timeout=120, max_retries=0)
MAX_TOKENS = 2000


def schema(**properties: Json) -> Json:
    return {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}


STRING = {"type": "string"}
TOOLS = {"write_file": schema(path=STRING, content=STRING), "run": schema(command=STRING)}
DOCUMENT = schema(title=STRING, tags={"type": "array", "items": STRING})


@dataclass
class Answer:
    reasoning: str = ""
    text: str = ""
    calls: list[tuple[str, Any]] = field(default_factory=list)
    ending: str | None = None
    # The tokens of the prompt and of the output.
    usage: tuple[int, int] = (0, 0)


def parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


async def chat(url: str, question: str, extra: Json) -> Answer:
    body: Json = {"model": MODEL, "messages": [{"role": "user", "content": question}], "max_tokens": MAX_TOKENS}
    if script.JSON in question:
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "it", "schema": DOCUMENT}}
    else:
        body["tools"] = [{"type": "function", "function": {"name": n, "parameters": p}} for n, p in TOOLS.items()]
    completions = OPENAI.with_options(base_url=f"{url}/v1").chat.completions
    async with completions.stream(**body, stream_options={"include_usage": True}, extra_body=extra) as stream:
        await stream.until_done()
        whole = stream.current_completion_snapshot
    message = whole.choices[0].message
    return Answer(
        getattr(message, "reasoning", ""),
        # The white space that a parser leaves between calls depends on how the tokens are divided into events.
        (message.content or "").rstrip(),
        [(call.function.name, parsed(call.function.arguments)) for call in message.tool_calls or []],
        whole.choices[0].finish_reason,
        (whole.usage.prompt_tokens, whole.usage.completion_tokens),
    )


async def messages(url: str, question: str, extra: Json) -> Answer:
    body: Json = {"model": MODEL, "messages": [{"role": "user", "content": question}], "max_tokens": MAX_TOKENS}
    if script.JSON in question:
        body["output_config"] = {"format": {"type": "json_schema", "schema": DOCUMENT}}
    else:
        body["tools"] = [{"name": name, "input_schema": parameters} for name, parameters in TOOLS.items()]
    async with ANTHROPIC.with_options(base_url=url).messages.stream(**body, extra_body=extra) as stream:
        whole = await stream.get_final_message()
    return Answer(
        "".join(block.thinking for block in whole.content if block.type == "thinking"),
        "".join(block.text for block in whole.content if block.type == "text"),
        [(block.name, block.input) for block in whole.content if block.type == "tool_use"],
        whole.stop_reason,
        (0, whole.usage.output_tokens),
    )


class ClosedBadCall(Exception):
    """An unfinished call was closed. A coding agent runs each call as soon as that happens."""


async def responses(url: str, question: str, extra: Json) -> Answer:
    body: Json = {"model": MODEL, "input": question, "max_output_tokens": MAX_TOKENS}
    if script.JSON in question:
        body["text"] = {"format": {"type": "json_schema", "name": "it", "schema": DOCUMENT}}
    else:
        body["tools"] = [{"type": "function", "name": name, "parameters": it} for name, it in TOOLS.items()]
    answer = Answer()
    async with OPENAI.with_options(base_url=f"{url}/v1").responses.stream(**body, extra_body=extra) as stream:
        async for event in stream:
            if event.type == "response.reasoning_text.delta":
                answer.reasoning += event.delta
            elif event.type == "response.output_text.delta":
                answer.text += event.delta
            elif event.type == "response.output_item.done" and event.item.type == "function_call":
                answer.calls.append((event.item.name, parsed(event.item.arguments)))
                if not any(answer.calls[-1] in script.calls(word) for word in script.WORDINGS):
                    raise ClosedBadCall(answer.calls[-1])
        whole = await stream.get_final_response()
    if any((whole.model_extra or {}).get(name) for name in ("input_messages", "output_messages")):
        answer.ending = "with the raw tokens"
    else:
        answer.ending, answer.usage = whole.status, (whole.usage.input_tokens, whole.usage.output_tokens)
    return answer


ROUTES = {"chat": chat, "messages": messages, "responses": responses}


def flaw(question: str, answer: Answer) -> str | None:
    """What is wrong with an answer that came without an error. White space around a part does not count."""
    words, has_calls = script.WORDINGS, question in (script.CALLS, script.ONLY_CALLS)
    texts: dict[str, list[Any]] = {script.JSON: list(map(script.document, words)), script.ONLY_CALLS: [""]}
    calls = list(zip(*map(script.calls, words))) if has_calls else []
    if answer.reasoning.strip() not in map(script.reasoning, words):
        return f"reasoning {answer.reasoning!r}"
    if parsed(answer.text.strip()) not in texts.get(question, list(map(script.text, words))):
        return f"text {answer.text!r}"
    if len(answer.calls) != len(calls) or any(call not in valid for call, valid in zip(answer.calls, calls)):
        return f"calls {answer.calls}"
    endings = ("tool_calls", "tool_use", "completed") if has_calls else ("stop", "end_turn", "completed")
    return None if answer.ending in endings else f"ending {answer.ending}"
