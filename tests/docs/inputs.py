"""Provides what a page expects its reader to have, such as a dataset or a model."""

import json
from pathlib import Path

import pytest

from geartrain.papers.shared.graph.networks import import_graph_library


def models_and_texts(request):
    """Tiny models in folders with the names of those on the Hub, so that nothing is downloaded."""
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = ["end", "user", "assistant", "what", "turns", "gears"]
    vocabulary = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}))
    vocabulary.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary, eos_token="end")
    tokenizer.chat_template = (
        "{% for message in messages %}{{ message.role }} {{ message.content }} end {% endfor %}"
        "{% if add_generation_prompt %}assistant {% endif %}"
    )
    config = transformers.LlamaConfig(
        vocab_size=len(words),
        max_position_embeddings=16,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    for name in ("distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"):
        tokenizer.save_pretrained(name)
        transformers.LlamaForCausalLM(config).save_pretrained(name)

    Path("book.txt").write_text("what turns gears " * 200)
    messages = [{"role": "user", "content": "what turns"}, {"role": "assistant", "content": "gears"}]
    Path("chats.jsonl").write_text(f"{json.dumps({'messages': messages})}\n" * 40)


def graph_library_and_libsvm_files(request):
    import_graph_library()  # a plain import warns, which fails a test
    for name in ("train.svm", "test.svm"):
        Path(name).write_text("1 1:1 3:0.5\n-1 2:1 4:0.5\n" * 8)


INPUTS = {
    "train/tasks.md": models_and_texts,
    "train/special-models.md": graph_library_and_libsvm_files,
}
