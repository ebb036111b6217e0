"""The model that the engines serve: the shape of Llama 3.1 8B with GPT-2's tokenizer, and no weights."""

import json
import re
import shutil
from pathlib import Path

MODEL = "llama-8b"
CONTEXT = 32768
KV_BYTES_PER_TOKEN = 128 * 1024
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "dtype": "bfloat16",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 50257,
    "bos_token_id": 50256,
    "eos_token_id": 50256,
}
TEMPLATE = "{% for m in messages %}<{{ m['role'] }}>{{ m['content'] }}<|endoftext|>{% endfor %}<assistant>"


def write_model(folder: Path, installed: Path, context: int = CONTEXT) -> None:
    """`installed` is the directory of `testbed/engines/install`, which has the tokenizer."""
    folder.mkdir()
    for name in "vocab.json", "merges.txt", "tokenizer.json":
        shutil.copy(installed / "model/distilgpt2" / name, folder)
    tokenizer = {"tokenizer_class": "GPT2Tokenizer", "model_max_length": context, "chat_template": TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer))
    (folder / "config.json").write_text(json.dumps(CONFIG | {"max_position_embeddings": context}))


def words(folder: Path) -> dict[str, int]:
    """Short words with their leading space, and their token ids. Text made of them has one token for each word."""
    vocabulary = json.loads((folder / "vocab.json").read_text())
    return {f" {text[1:]}": id for text, id in vocabulary.items() if re.fullmatch("Ġ[a-z]{2,5}", text)}
