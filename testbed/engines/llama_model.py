"""Writes a Llama model of random weights in GGUF, small enough to load at once."""

from pathlib import Path

import gguf
import numpy

WIDTH, HIDDEN, HEADS, CONTEXT = 64, 128, 2, 8192
SPECIAL = [("<unk>", gguf.TokenType.UNKNOWN), ("<s>", gguf.TokenType.CONTROL), ("</s>", gguf.TokenType.CONTROL)]
BYTES = [(f"<0x{byte:02X}>", gguf.TokenType.BYTE) for byte in range(256)]
WORDS = [(f"\u2581w{number}", gguf.TokenType.NORMAL) for number in range(200)]


def write(path: Path) -> None:
    tokens = SPECIAL + BYTES + WORDS
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(HIDDEN)
    writer.add_block_count(1)
    writer.add_head_count(HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([text for text, _ in tokens])
    writer.add_token_types([kind for _, kind in tokens])
    writer.add_token_scores([0.0] * len(tokens))

    random = numpy.random.default_rng(1)
    square = (WIDTH, WIDTH)
    shapes = {f"blk.0.attn_{name}": square for name in ("q", "k", "v", "output")}
    shapes |= {"blk.0.ffn_gate": (HIDDEN, WIDTH), "blk.0.ffn_up": (HIDDEN, WIDTH), "blk.0.ffn_down": (WIDTH, HIDDEN)}
    shapes |= dict.fromkeys(("token_embd", "output"), (len(tokens), WIDTH))
    weights = {name: random.normal(0, 0.1, shape) for name, shape in shapes.items()}
    # Greedy sampling then picks only words, so that every response is valid UTF-8 of the requested length.
    weights["output"][: -len(WORDS)] = 0
    weights |= dict.fromkeys(("blk.0.attn_norm", "blk.0.ffn_norm", "output_norm"), numpy.ones(WIDTH))
    for name, values in weights.items():
        writer.add_tensor(f"{name}.weight", values.astype(numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
