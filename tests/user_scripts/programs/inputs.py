"""Generated data, tiny models and settings that the programs share. Two epochs take eight steps on two ranks."""

import random
from pathlib import Path

import torch

NUM_SAMPLES = 32
BATCH = 4
EPOCHS = 2
WORDS = ["<s>", "</s>", "<pad>", *(f"w{index}" for index in range(61))]
TRANSFORMER = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "pad_token_id": 2,
}
TRAINER = {
    "output_dir": "out",
    "per_device_train_batch_size": BATCH,
    "num_train_epochs": EPOCHS,
    "learning_rate": 1e-3,
    "save_strategy": "epoch",
}


def make_samples(*shape, seed=0):
    """Return pairs of a tensor and one of two classes."""
    values = torch.randn(NUM_SAMPLES, *shape, generator=torch.Generator().manual_seed(seed))
    return [(value, int(value.mean() > 0)) for value in values]


def make_texts(seed=0):
    rng = random.Random(seed)
    return [" " + " ".join(rng.choices(WORDS[3:], k=rng.randrange(4, 12))) for _ in range(NUM_SAMPLES)]


def make_tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, "<pad>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", pad_token="<pad>")


def make_llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    return LlamaForCausalLM(LlamaConfig(bos_token_id=0, eos_token_id=1, **TRANSFORMER))


def latest_checkpoint(pattern="checkpoint*"):
    return max(map(str, Path("out").glob(pattern)), default=None)
