"""Sends requests with the official OpenAI client, and records the responses."""

import uuid
from collections.abc import Iterator
from dataclasses import dataclass

import httpx
import httpx2
import openai
from openai.types.chat import ChatCompletionMessageParam

from engines import MODEL
from prompts import MAX_TOKENS, Prompt, Request

TIMEOUT_S = 60
# SGLang comes with an older client, which is built on httpx.
ERRORS = (openai.OpenAIError, httpx.HTTPError, httpx2.HTTPError, ValueError)


@dataclass
class Answer:
    request: Request
    request_id: str
    text: str = ""
    finish: str | None = None
    id: str | None = None
    """The response ID, known once the first chunk of a stream has arrived."""
    error: str | None = None


def connect(url: str) -> openai.OpenAI:
    # No retries, so that every failure is seen. Ignore proxy settings in the
    # environment.
    return openai.OpenAI(
        base_url=f"{url}/v1",
        api_key="none",
        max_retries=0,
        timeout=TIMEOUT_S,
        http_client=openai.DefaultHttpxClient(trust_env=False),
    )


def ask(client: openai.OpenAI, request: Request, model: str = MODEL) -> Answer:
    answer = Answer(request, request_id=f"ask-{uuid.uuid4()}")
    pieces = _chat if request.prompt.chat else _completion
    try:
        name = {"X-Request-Id": answer.request_id}
        for answer_id, text, finish in pieces(client, request, model, name):
            answer.id = answer_id
            answer.text += text or ""
            answer.finish = finish or answer.finish
        if answer.finish is None:
            answer.error = "the response has no finish_reason"
    except ERRORS as error:
        answer.error = f"{type(error).__name__}: {error}"
    return answer


Pieces = Iterator[tuple[str, str | None, str | None]]


def _chat(
    client: openai.OpenAI, request: Request, model: str, headers: dict[str, str]
) -> Pieces:
    """Yields each chunk of a response: its ID, text and finish reason."""
    create = client.chat.completions.create
    messages = chat_messages(request.prompt)
    if not request.stream:
        response = create(
            model=model,
            messages=messages,
            max_tokens=MAX_TOKENS,
            temperature=0,
            extra_headers=headers,
        )
        yield response.id, response.choices[0].message.content, response.choices[0].finish_reason
        return
    with create(
        model=model,
        messages=messages,
        max_tokens=MAX_TOKENS,
        temperature=0,
        extra_headers=headers,
        stream=True,
    ) as stream:
        for event in stream:
            for choice in event.choices:
                yield event.id, choice.delta.content, choice.finish_reason


def _completion(
    client: openai.OpenAI, request: Request, model: str, headers: dict[str, str]
) -> Pieces:
    create = client.completions.create
    [prompt] = request.prompt.messages
    if not request.stream:
        response = create(
            model=model,
            prompt=prompt,
            max_tokens=MAX_TOKENS,
            temperature=0,
            extra_headers=headers,
        )
        yield response.id, response.choices[0].text, response.choices[0].finish_reason
        return
    with create(
        model=model,
        prompt=prompt,
        max_tokens=MAX_TOKENS,
        temperature=0,
        extra_headers=headers,
        stream=True,
    ) as stream:
        for event in stream:
            for choice in event.choices:
                yield event.id, choice.text, choice.finish_reason


def chat_messages(prompt: Prompt) -> list[ChatCompletionMessageParam]:
    return [
        {"role": "assistant", "content": text}
        if turn % 2
        else {"role": "user", "content": text}
        for turn, text in enumerate(prompt.messages)
    ]
