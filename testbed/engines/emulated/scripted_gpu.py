"""A vLLM executor that recites script.py. It finds its place from the prompt's tokens, and obeys vLLM's grammars.

It applies no penalties. If a prompt ends with anything but the start of an answer, it says LOST. A step takes the
milliseconds in the file of TIMED_GPU_FACTOR. Engines on odd and even ports prefer different wordings.
"""

import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, pre_tokenizers
from vllm.v1.core.sched.output import GrammarOutput, NewRequestData, SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput

import script
from timed_gpu import OUTPUT_HAS_INDICES, Step, TimedGpu

LONGEST_TOKEN = 20
BYTES = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)


def spell(text: str) -> str:
    """The text in the vocabulary's alphabet, which has a letter for each byte."""
    return "".join(piece for piece, _ in BYTES.pre_tokenize_str(text))


SPACE = spell(" \n")


def rest_of(answer: str, said: str) -> str | None:
    """What follows `said` in the answer. Like a model, this is not put off by other white space."""
    for letter in said:
        if letter not in SPACE:
            answer = answer.lstrip(SPACE)
            if not answer.startswith(letter):
                return None
        answer = answer.removeprefix(letter)
    return answer


def allows(mask: Any, token: int) -> bool:
    return mask is None or bool(int(mask[token // 32]) >> token % 32 & 1)


@dataclass
class Recital:
    known_tokens: int
    # The ends of all answers that fit what has been said.
    rests: list[str]
    # Where it goes on if a grammar forbids them all: at the start of some part.
    restarts: list[str]


class ScriptedGpu(TimedGpu):
    def _init_executor(self) -> None:
        self.ids: dict[str, int] = Tokenizer.from_file(f"{self.model_config.tokenizer}/tokenizer.json").get_vocab()
        self.pieces = {token: piece for piece, token in self.ids.items()}
        self.recitals: dict[str, Recital] = {}
        self.factor = Path(os.environ["TIMED_GPU_FACTOR"])
        self.is_odd = int(os.environ["VLLM_NIXL_SIDE_CHANNEL_PORT"]) % 2 == 1
        self.parser = Path(self.model_config.tokenizer, script.PARSER_FILE).read_text()

    def begin(self, request: NewRequestData) -> Recital:
        context = "".join(self.pieces[token] for token in request.prompt_token_ids)
        conversation, is_chat, said = context.rpartition(spell(f"{script.TURN}assistant\n"))
        if not is_chat:
            return Recital(request.prompt_len, [spell(" and so on" * 50) + script.END], [])
        is_other = self.is_odd and request.sampling_params.temperature > 0
        answers = script.answers(conversation, self.parser, script.WORDINGS[:: -1 if is_other else 1])
        rests = (rest_of(spell("".join(answer)) + script.END, said) for answer in answers)
        restarts = [spell("".join(answers[0][at:])) + script.END for at in range(2, len(answers[0]) + 1)]
        return Recital(request.prompt_len, list(filter(None, rests)) or ["LOST" + script.END], restarts)

    def next_token(self, recital: Recital, mask: Any) -> int:
        recital.known_tokens += 1
        for rests in recital.rests, [rest.lstrip(SPACE) for rest in recital.rests], recital.restarts:
            for rest in rests:
                text = rest.removesuffix(script.END)
                for piece in (text[:length] or script.END for length in range(LONGEST_TOKEN, 0, -1)):
                    if piece in self.ids and allows(mask, self.ids[piece]):
                        recital.rests = [it[len(piece) :] for it in rests if it.startswith(piece)]
                        return self.ids[piece]
        return next(token for token in range(len(self.ids)) if allows(mask, token))

    def execute_model(self, scheduled: SchedulerOutput, non_block: bool = False) -> Any:
        for id in scheduled.finished_req_ids:
            self.recitals.pop(id, None)
        known = scheduled.scheduled_cached_reqs
        computed = dict(zip(known.req_ids, known.num_computed_tokens))
        for new in scheduled.scheduled_new_reqs:
            self.recitals[new.req_id], computed[new.req_id] = self.begin(new), new.num_computed_tokens
        self.batch = {id: computed[id] + count for id, count in scheduled.num_scheduled_tokens.items()}
        # Without an output, the engine asks for the tokens once it has the grammars' masks.
        step = Step(None, 0) if self.batch else self.sample_tokens(None, True)
        return step if non_block else step.result()

    def sample_tokens(self, grammar_output: GrammarOutput | None, non_block: bool = False) -> Any:
        masks = {}
        if grammar_output:
            masks = dict(zip(grammar_output.structured_output_request_ids, grammar_output.grammar_bitmask))
        sampled = [
            [self.next_token(self.recitals[id], masks.get(id))] if computed >= self.recitals[id].known_tokens else []
            for id, computed in self.batch.items()
        ]
        indices = {"req_id_to_index": {id: at for at, id in enumerate(self.batch)}} if OUTPUT_HAS_INDICES else {}
        output = ModelRunnerOutput(req_ids=list(self.batch), sampled_token_ids=sampled, **indices)
        step = Step(output, time.monotonic() + float(self.factor.read_bytes()) / 1000)
        return step if non_block else step.result()
