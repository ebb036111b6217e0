"""What one engine alone says to a prompt, and whether another answer is as good.

The last bits of a logprob may depend on what else an engine computes at the time. So
where two words are equally likely, either may follow, and the logprobs of the engine
alone show such a place. At any other place another word is wrong.
"""

from dataclasses import dataclass
from os.path import commonprefix

import openai

from client import Answer, chat_messages
from engines import MODEL
from prompts import MAX_TOKENS, Prompt

# Words whose logprobs differ by less are equally likely: rounding moves one by less. No
# word of an expected answer was seen that led by less than 0.01.
ALIKE = 0.001
CANDIDATES = 5
END = "<|endoftext|>"


@dataclass
class Token:
    text: str
    logprob: float
    candidates: dict[str, float]


@dataclass
class Alone:
    text: str
    finish: str
    tokens: list[Token]

    def lead(self, answer: Answer) -> float | None:
        """By how much the expected word led where an answer first differs from it: 0 if
        it does not differ, None if its word was no candidate at all."""
        expected, given = (
            _whole(self.text, self.finish),
            _whole(answer.text, answer.finish),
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


def _whole(text: str, finish: str | None) -> str:
    return text + END if finish == "stop" else text


def ask_alone(client: openai.OpenAI, prompt: Prompt, model: str = MODEL) -> Alone:
    """Asks an engine itself, which must have nothing else to do."""
    # KV that came from another engine must not be found in its cache.
    apart = {"cache_salt": "alone"}
    if prompt.chat:
        chat = client.chat.completions.create(
            model=model,
            messages=chat_messages(prompt),
            max_tokens=MAX_TOKENS,
            temperature=0,
            logprobs=True,
            top_logprobs=CANDIDATES,
            extra_body=apart,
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
        return Alone(chat.message.content or "", chat.finish_reason, tokens)
    [text] = prompt.messages
    choice = client.completions.create(
        model=model,
        prompt=text,
        max_tokens=MAX_TOKENS,
        temperature=0,
        logprobs=CANDIDATES,
        extra_body=apart,
    ).choices[0]
    found = choice.logprobs
    assert found and found.tokens and found.token_logprobs and found.top_logprobs
    tokens = [
        Token(*token)
        for token in zip(
            found.tokens, found.token_logprobs, found.top_logprobs, strict=True
        )
    ]
    return Alone(choice.text, choice.finish_reason, tokens)
