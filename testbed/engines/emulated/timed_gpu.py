"""A vLLM executor that runs no model. Each step takes as long as it would with Llama 3.1 8B on one H100.

The file named by TIMED_GPU_FACTOR holds a number by which all times are multiplied. It is read at every step.
If TIMED_GPU_MODEL names the folder of distilgpt2, that real model answers the prompts of Seam's output check.
If TIMED_GPU_COPIES is set instead, they get the right answer without any model, which takes no CPU time.
"""

import os
import time
from concurrent.futures import Future
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from vllm.v1 import kv_cache_interface
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import ModelRunnerOutput

from model import words

# In seconds. README.md says where they come from.
STEP = 7e-3
PER_TOKEN = 38e-6
PER_CONTEXT_TOKEN = 49e-9
PER_ATTENTION_PAIR = 1.2e-9
# The tokens of "List:", and the context of the real model.
CHECK_START = [8053, 25]
REAL_CONTEXT = 1024
# vLLM 0.32 has this field, and 0.36 does not.
OUTPUT_HAS_INDICES = "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__


@cache
def real_model(folder: str) -> Any:
    return import_module("transformers").AutoModelForCausalLM.from_pretrained(folder)


def copied_answer(prompt: list[int], count: int) -> list[int]:
    """The tokens that followed the prompt's last line when that first appeared."""
    starts = [at for at in range(len(prompt)) if prompt[at : at + 2] == CHECK_START]
    given = prompt[starts[-1] :]
    end = next(at for at in starts if prompt[at : at + len(given)] == given) + len(given)
    return prompt[end : end + count]


def real_answer(prompt: list[int], count: int) -> list[int]:
    """The answer to a prompt of the output check; empty for other prompts, or if nothing is set to answer."""
    if os.environ.get("TIMED_GPU_COPIES") and prompt[:2] == CHECK_START:
        return copied_answer(prompt, count)
    folder = os.environ.get("TIMED_GPU_MODEL")
    if not folder or prompt[:2] != CHECK_START or len(prompt) + count > REAL_CONTEXT:
        return []
    tokens = import_module("torch").tensor([prompt])
    output = real_model(folder).generate(tokens, max_new_tokens=count, do_sample=False, pad_token_id=0)
    return list(output[0, len(prompt) :].tolist())


class Step(Future[Any]):
    """The output of a step, which is ready at a given time."""

    def __init__(self, output: ModelRunnerOutput, ready_at: float) -> None:
        super().__init__()
        self.output, self.ready_at = output, ready_at

    def result(self, timeout: float | None = None) -> ModelRunnerOutput:
        time.sleep(max(0.0, self.ready_at - time.monotonic()))
        return self.output


class TimedGpu(Executor):  # type: ignore[misc]
    def _init_executor(self) -> None:
        # Whole words become the same tokens again when a client sends an answer back, so answers can be cache hits.
        self.words = sorted(words(Path(self.model_config.tokenizer)).values())
        # For each request: its prompt's length, the seed of its answer, and the real model's answer.
        self.prompts: dict[str, tuple[int, int, list[int]]] = {}
        self.busy_until = 0.0
        # What each request added to the last step, in an H100's seconds.
        self.costs: dict[str, float] = {}
        self.factor = Path(os.environ["TIMED_GPU_FACTOR"])

    def execute_model(self, scheduled: SchedulerOutput, non_block: bool = False) -> Any:
        for id in scheduled.finished_req_ids:
            self.prompts.pop(id, None)
        # For each request: its computed tokens, and its output tokens.
        progress = {}
        for new in scheduled.scheduled_new_reqs:
            answer = real_answer(new.prompt_token_ids, new.sampling_params.max_tokens)
            self.prompts[new.req_id] = (new.prompt_len, hash(tuple(new.prompt_token_ids[-64:])), answer)
            # vLLM 0.36 sends a preempted request as a new one, with its output so far.
            generated = len(new.prefill_token_ids or new.prompt_token_ids) - new.prompt_len
            progress[new.req_id] = (new.num_computed_tokens, generated)
        known = scheduled.scheduled_cached_reqs
        for id, computed, generated in zip(known.req_ids, known.num_computed_tokens, known.num_output_tokens):
            progress[id] = (computed, generated)

        self.costs, sampled = {}, []
        for id, count in scheduled.num_scheduled_tokens.items():
            (computed, generated), (prompt_length, seed, answer) = progress[id], self.prompts[id]
            self.costs[id] = count * PER_TOKEN + computed * PER_CONTEXT_TOKEN
            self.costs[id] += (count - 1) * (computed + count / 2) * PER_ATTENTION_PAIR
            is_caught_up = computed + count >= prompt_length + generated
            token = answer[generated] if generated < len(answer) else self.words[hash((seed, generated)) % len(self.words)]
            sampled.append([token] if is_caught_up else [])

        ids = list(scheduled.num_scheduled_tokens)
        indices = {"req_id_to_index": {id: at for at, id in enumerate(ids)}} if OUTPUT_HAS_INDICES else {}
        output = ModelRunnerOutput(req_ids=ids, sampled_token_ids=sampled, **indices)
        seconds = (STEP if progress else 0.0) + sum(self.costs.values())
        self.busy_until = max(self.busy_until, time.monotonic()) + seconds * float(self.factor.read_bytes())
        self.step = Step(output, self.busy_until)
        return self.sample_tokens(None, non_block)

    def sample_tokens(self, grammar_output: Any, non_block: bool = False) -> Any:
        return self.step if non_block else self.step.result()

    def get_kv_cache_specs(self) -> list[dict[str, Any]]:
        """The layers, as vLLM 0.32 asks for them."""
        return self.every_layer(self.attention(kv_cache_interface.FullAttentionSpec))

    def get_kv_cache_layer_configs(self) -> list[dict[str, Any]]:
        """The layers, as vLLM 0.36 asks for them."""
        return self.every_layer(FullAttentionManager.layer_config(self.attention(kv_cache_interface.AttentionSpec)))

    def attention(self, spec: Any) -> Any:
        shape = self.model_config.hf_config
        return spec(
            block_size=self.cache_config.block_size,
            num_kv_heads=shape.num_key_value_heads,
            head_size=shape.head_dim,
            dtype=self.model_config.dtype,
        )

    def every_layer(self, layer: Any) -> list[dict[str, Any]]:
        count = self.model_config.hf_config.num_hidden_layers
        return [{f"model.layers.{number}.self_attn.attn": layer for number in range(count)}]

    def collective_rpc(self, method: Any, *_: Any, **__: Any) -> list[Any]:
        """Responds to the RPCs that the engine sends to its workers. The others need no action."""
        responses: dict[str, list[Any]] = {
            "determine_available_memory": [self.cache_config.kv_cache_memory_bytes],
            "get_supported_kv_cache_layouts": [["LBHNC"]],
            "get_supported_tasks": [("generate",)],
            "compile_or_warm_up_model": [],
        }
        return responses.get(method, [None])

    def check_health(self) -> None:
        pass

    @classmethod
    def supports_async_scheduling(cls) -> bool:
        return True
