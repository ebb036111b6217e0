"""What the scripted model says, and the files that vLLM needs to serve it.

Each part of an answer has two wordings, which stand for sampling. A wording shows at both ends of its part, so a part
that was joined from two samples matches neither.
"""

import itertools
import json
from importlib import import_module
from pathlib import Path
from typing import Any

from model import CONFIG

WORDINGS = ("red", "blue")
PARSERS = ("hermes", "qwen3_coder")
# A word in the conversation chooses the answer, until a tool has returned a result. Otherwise it is text.
CALLS, ONLY_CALLS, JSON = "#calls", "#only-calls", "#json"
# The same for each coding agent, with the name of its shell tool and that tool's argument.
SHELLS = {"#claude": ("Bash", "command"), "#codex": ("exec_command", "cmd")}
# The file beside the model from which the executor learns its parser.
PARSER_FILE = "parser.txt"
TURN, END = "<|im_start|>", "<|im_end|>"
MARKS = ("<think>", "</think>", "<tool_call>", "</tool_call>")
TEMPLATE = r"""
{%- if tools %}{{ '<|im_start|>system\n' ~ tools | tojson ~ '<|im_end|>\n' }}{% endif %}
{%- for message in messages %}
    {{- '<|im_start|>' ~ message.role ~ '\n' ~ (message.content or '') }}
    {%- for call in message.tool_calls or [] %}{{ '<tool_call>' ~ call.function | tojson ~ '</tool_call>' }}{% endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{{- '<|im_start|>assistant\n' }}"""

Call = tuple[str, dict[str, str]]


def reasoning(word: str) -> str:
    return f"The {word} plan: walk the forest first, 先想一想.\n\nThen check that it is {word}."


def text(word: str) -> str:
    return f"A {word} boat lies in the harbor 🚢, and a < b.\n\nIt stays {word}."


def source(word: str) -> str:
    lines = [f'    print("line {number}")' for number in range(6)]
    return "\n".join([f"def {word}():", *lines[:2], "    # the bridge é", *lines[2:], f"{word}()"])


def calls(word: str) -> list[Call]:
    return [("write_file", {"path": "a.py", "content": source(word)}), ("run", {"command": f"{word} tunnel {word}"})]


def document(word: str) -> dict[str, Any]:
    return {"title": f"A {word} tower by the castle wall", "tags": ["old", "tall", word]}


def markup(parser: str, call: Call) -> str:
    name, arguments = call
    if parser == "hermes":
        body = json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False)
    else:
        values = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
        body = f"<function={name}>\n{values}</function>"
    return f"<tool_call>\n{body}\n</tool_call>"


def answers(conversation: str, parser: str, wordings: tuple[str, ...]) -> list[list[str]]:
    """All whole answers as lists of parts, the preferred one first."""
    question = "" if f"{TURN}tool" in conversation else conversation

    def parts(word: str) -> list[str]:
        start = [f"<think>\n{reasoning(word)}\n</think>", "\n\n"]
        first, second = (markup(parser, call) for call in calls(word))
        for mark, (tool, argument) in SHELLS.items():
            if mark in question:
                command = f"cat > a.py <<'EOF'\n{source(word)}\nEOF"
                return [*start, text(word), "\n\n", markup(parser, (tool, {argument: command}))]
        if JSON in question:
            return [*start, json.dumps(document(word))]
        if ONLY_CALLS in question:
            return [*start, first, "\n", second]
        return [*start, text(word), *(["\n\n", first, "\n", second] if CALLS in question else [])]

    return [list(answer) for answer in itertools.product(*map(dict.fromkeys, zip(*map(parts, wordings))))]


def write_model(folder: Path, installed: Path, context: int, parser: str) -> None:
    """GPT-2's tokenizer with the tokens that Qwen's parsers look for, and no weights."""
    folder.mkdir()
    (folder / PARSER_FILE).write_text(parser)
    tokenizer = import_module("tokenizers").Tokenizer.from_file(str(installed / "model/distilgpt2/tokenizer.json"))
    tokenizer.add_special_tokens([TURN, END])
    tokenizer.add_tokens(list(MARKS))
    tokenizer.save(str(folder / "tokenizer.json"))
    # Some models open their reasoning themselves, and for others the template does.
    template = TEMPLATE + ("" if parser == "hermes" else r"{{ '<think>\n' }}")
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "chat_template": template}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    own = {"vocab_size": tokenizer.get_vocab_size(), "eos_token_id": tokenizer.token_to_id(END)}
    (folder / "config.json").write_text(json.dumps(CONFIG | own | {"max_position_embeddings": context}))
