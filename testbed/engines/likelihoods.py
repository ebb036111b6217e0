"""Runs a small lm-eval task through `local-completions` against each of some servers.

    likelihoods.py MODEL TOKENIZER URL...

Runs in lm-eval's environment. For each URL, result.json gets the log-likelihood of
every choice, and then the accuracy.
"""

import json
import sys
from importlib import import_module
from pathlib import Path

from prompts import conversations

TASK = {
    "task": "continuation",
    "dataset_path": "json",
    "dataset_kwargs": {"data_files": {"test": "questions.jsonl"}},
    "test_split": "test",
    "output_type": "multiple_choice",
    "doc_to_text": "text",
    "doc_to_choice": "choices",
    "doc_to_target": "label",
    "metric_list": [{"metric": "acc", "aggregation": "mean", "higher_is_better": True}],
}


def question(words: list[str]) -> dict[str, object]:
    """Builds a word sequence and its prefix. The right choice continues the prefix."""
    return {
        "text": f"{' '.join(words)}. {' '.join(words[:30])}",
        "choices": [" ".join(words[30:33]), "seven green bottles"],
        "label": 0,
    }


def scores(model: str, tokenizer: str, url: str) -> list[float]:
    result = import_module("lm_eval").simple_evaluate(
        model="local-completions",
        model_args={
            "model": model,
            "base_url": f"{url}/v1/completions",
            "tokenizer": tokenizer,
            "tokenizer_backend": "huggingface",
            "max_retries": 1,
        },
        tasks=[dict(TASK)],
        # lm-eval's command line would first index its 14,000 built-in tasks.
        task_manager=import_module("lm_eval.tasks").TaskManager(include_defaults=False),
        batch_size=2,
        bootstrap_iters=0,
        torch_random_seed=None,
    )
    samples = result["samples"][TASK["task"]]
    likelihoods = [score for it in samples for score, _ in it["filtered_resps"]]
    return [*likelihoods, result["results"][TASK["task"]]["acc,none"]]


def main() -> None:
    model, tokenizer, *urls = sys.argv[1:]
    questions = [question(row.split()) for row, _ in conversations(3, 50, seed=4)]
    Path("questions.jsonl").write_text("\n".join(map(json.dumps, questions)))
    results = [scores(model, tokenizer, url) for url in urls]
    Path("result.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main()
