"""Reference responses from one aggregated engine, and comparison against them.

The last bits of a logprob may depend on what else is in the batch. If two tokens are
equally likely by the reference's logprobs, either is accepted. Any other difference is
an error.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from os.path import commonprefix

import openai

from client import Answer, chat_messages
from engines import MODEL
from prompts import MAX_TOKENS, Prompt

# Tokens whose logprobs differ by less than this count as equally likely. Rounding
# errors are smaller, and the smallest lead seen in a reference response was 0.01.
LOGPROB_TOLERANCE = 0.001
CANDIDATES = 5
END = "<|endoftext|>"


@dataclass
class Token:
    text: str
    logprob: float
    candidates: dict[str, float]


@dataclass
class Reference:
    text: str
    finish: str
    tokens: list[Token]

    def lead(self, answer: Answer) -> float | None:
        """Returns the expected token's logprob lead at the first difference: 0 if there
        is no difference, None if the response's token was not a candidate."""
        expected, given = (
            _with_end(self.text, self.finish),
            _with_end(answer.text, answer.finish),
        )
        if given == expected:
            return 0
        same = len(commonprefix([given, expected]))
        before, leads = "", []
        for token in self.tokens:
            for text, logprob in token.candidates.items():
                if len(before + text) > same and given.startswith(before + text):
                    leads.append(token.logprob - logprob)
            before += token.text
        return min(leads, default=None)


def _with_end(text: str, finish: str | None) -> str:
    return text + END if finish == "stop" else text


def query_reference(
    client: openai.OpenAI, prompt: Prompt, model: str = MODEL, options: Mapping[str, object] | None = None
) -> Reference:
    """Queries an engine directly, which must be idle. `options` override fields of the body."""
    # The salt avoids cache hits on KV that came from another engine.
    more = {"cache_salt": "alone", **(options or {})}
    if prompt.chat:
        chat = client.chat.completions.create(
            model=model,
            messages=chat_messages(prompt),
            max_tokens=MAX_TOKENS,
            temperature=0,
            logprobs=True,
            top_logprobs=CANDIDATES,
            extra_body=more,
        ).choices[0]
        assert chat.logprobs and chat.logprobs.content
        tokens = [
            Token(
                token.token,
                token.logprob,
                {other.token: other.logprob for other in token.top_logprobs},
            )
            for token in chat.logprobs.content
        ]
        return Reference(chat.message.content or "", chat.finish_reason, tokens)
    [text] = prompt.messages
    choice = client.completions.create(
        model=model,
        prompt=text,
        max_tokens=MAX_TOKENS,
        temperature=0,
        logprobs=CANDIDATES,
        extra_body=more,
    ).choices[0]
    found = choice.logprobs
    assert found and found.tokens and found.token_logprobs and found.top_logprobs
    tokens = [
        Token(*token)
        for token in zip(
            found.tokens, found.token_logprobs, found.top_logprobs, strict=True
        )
    ]
    return Reference(choice.text, choice.finish_reason, tokens)
