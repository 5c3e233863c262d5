"""Fine-tuning of a pretrained Hugging Face causal language model on a text file."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError
from geartrain.common.input_files import read_text, record_input_file
from geartrain.common.resource_limits import check_int_range
from geartrain.models.hf_config_file import load_transformers_config
from geartrain.training.task.definition import Task

_MAX_TEXT_BYTES = 2**30
_CHARS_PER_TOKENIZER_CALL = 2**20  # a tokenizer needs over 100 bytes of memory per character
_EVAL_FRACTION = 0.05
_MAX_EVAL_SEQUENCES = 512


@dataclass(frozen=True, kw_only=True)
class CausalLM(Task):
    """Fine-tune a Hugging Face causal language model on a text file.

    The text is tokenized and cut into sequences of equal length. Training uses float32 weights, AdamW without decay on
    biases and norms, and clips gradients to norm 1.

    Args:
        model: Name on the Hugging Face Hub, or a local folder, with a model and its tokenizer. Its code is never run.
        text: A UTF-8 text file of at most 1 GiB.
        eval_text: A text file for evaluation. Default: the last 5% of `text`, at most 512 sequences, are held out.
        seq_len: Tokens per sequence.
        lr: Peak learning rate. 0 selects 5e-5, or 2e-4 with LoRA.
        weight_decay: AdamW's weight decay.
        warmup_steps: Steps over which the learning rate rises linearly.
        decay_steps: The step at which the learning rate has fallen linearly to zero. 0 keeps it constant.
        lora_rank: If positive, train only LoRA adapters of this rank on all linear layers, using PEFT.
        bf16: Compute in bfloat16 mixed precision.

    Raises:
        TaskError: If an option is invalid, a library is missing, or the model or text cannot be loaded.
    """

    name = "causal-lm"
    source = "your model and text: causal-lm:model=NAME,text=FILE"

    model: str = ""
    text: str = ""
    eval_text: str = ""
    seq_len: int = 128
    lr: float = 0.0
    weight_decay: float = 0.01
    warmup_steps: int = 0
    decay_steps: int = 0
    lora_rank: int = 0
    bf16: bool = False

    def __post_init__(self) -> None:
        self._check_options()
        train_data, eval_data = self._load_data()
        super().__init__(
            model=self._load_model,
            train_data=train_data,
            eval_data=eval_data,
            eval_batch_size=max(1, 1024 // self.seq_len),
            loss=lambda model, batch: model(input_ids=batch[0].long(), labels=batch[0].long(), use_cache=False).loss,
            optimizer=self._make_optimizer,
            lr_scheduler=lambda optimizer: LambdaLR(optimizer, lambda step: self._lr_factor(step)),
            max_grad_norm=1.0,
            autocast=torch.bfloat16 if self.bf16 else None,
        )

    def _check_options(self) -> None:
        if not (self.model and self.text):
            raise TaskError("causal-lm needs a model and a text, e.g. causal-lm:model=distilbert/distilgpt2,text=a.txt")
        check_int_range("causal-lm: seq_len", self.seq_len, minimum=2)
        for option in ("lr", "weight_decay", "warmup_steps", "decay_steps", "lora_rank"):
            if getattr(self, option) < 0:
                raise TaskError(f"causal-lm: {option}={getattr(self, option)} is negative; give 0 or more")
        if 0 < self.decay_steps <= self.warmup_steps:
            raise TaskError(f"causal-lm: decay_steps={self.decay_steps} must exceed warmup_steps={self.warmup_steps}")
        for library in ("transformers", "peft") if self.lora_rank else ("transformers",):
            if importlib.util.find_spec(library) is None:
                raise TaskError(f"causal-lm needs {library}: pip install 'geartrain[transformers]'")
        limit = getattr(self._load_config(), "max_position_embeddings", None)
        if limit and 0 < limit < self.seq_len:
            raise TaskError(f"causal-lm: seq_len={self.seq_len} is too long for {self.model}; give at most {limit}")

    def _load_config(self) -> Any:
        from transformers.utils import cached_file

        with self._explain_load_errors():
            path = cached_file(self.model, "config.json")
            if path is None:
                raise FileNotFoundError("it has no config.json")
        config = load_transformers_config(Path(path))
        if getattr(config, "quantization_config", None):  # it would import a library, or download kernels
            raise TaskError(f"causal-lm trains float32 weights, but {self.model} is quantized; give the original model")
        config.name_or_path = self.model
        return config

    def _from_pretrained(self, auto_class: str, **options: Any) -> Any:
        import transformers

        config = self._load_config()
        loader = getattr(transformers, auto_class)
        with self._explain_load_errors():
            return loader.from_pretrained(self.model, config=config, trust_remote_code=False, **options)

    @contextmanager
    def _explain_load_errors(self) -> Iterator[None]:
        try:
            with _no_progress_bars():
                yield
        except (OSError, ValueError) as error:
            raise TaskError(
                f"causal-lm cannot load model={self.model}: {str(error).partition(chr(10))[0]}\n"
                "  give the name of a causal language model on the Hugging Face Hub, or a folder with one"
            ) from error

    def _load_data(self) -> tuple[TensorDataset, TensorDataset]:
        tokenizer = self._from_pretrained("AutoTokenizer")
        sequences = self._tokenize(self.text, tokenizer, min_sequences=2)
        if self.eval_text:
            return TensorDataset(sequences), TensorDataset(self._tokenize(self.eval_text, tokenizer, min_sequences=1))
        held_out = min(max(1, int(_EVAL_FRACTION * len(sequences))), _MAX_EVAL_SEQUENCES)
        return TensorDataset(sequences[:-held_out]), TensorDataset(sequences[-held_out:].clone())

    def _tokenize(self, file: str, tokenizer: Any, min_sequences: int) -> Tensor:
        """Return the file's token IDs with shape `(sequences, seq_len)`, dropping the incomplete last sequence."""
        text = read_text(file, "text file", TaskError, _MAX_TEXT_BYTES)
        record_input_file(file)
        parts = (
            text[start : start + _CHARS_PER_TOKENIZER_CALL]
            for start in range(0, len(text) + 1, _CHARS_PER_TOKENIZER_CALL)
        )
        encoded = (tokenizer(part, add_special_tokens=False, verbose=False)["input_ids"] for part in parts)
        tokens = torch.cat([torch.tensor(ids, dtype=torch.int32) for ids in encoded])
        count = len(tokens) // self.seq_len
        if count < min_sequences:
            raise TaskError(
                f"causal-lm: {str(file)!r} has {len(tokens)} tokens, fewer than {min_sequences} sequence(s) of "
                f"seq_len={self.seq_len}; give a longer text or a smaller seq_len"
            )
        return tokens[: count * self.seq_len].view(count, self.seq_len)

    def _load_model(self) -> nn.Module:
        from transformers import AutoModelForCausalLM

        model: nn.Module
        if torch.get_default_device().type == "meta":  # only the structure is needed, and from_pretrained rejects it
            config = self._load_config()
            model = AutoModelForCausalLM.from_config(config, dtype=torch.float32, trust_remote_code=False)
        else:
            model = self._from_pretrained("AutoModelForCausalLM", dtype=torch.float32)
        if self.lora_rank:
            from peft import LoraConfig, get_peft_model

            rank = self.lora_rank
            lora = LoraConfig(task_type="CAUSAL_LM", r=rank, lora_alpha=2 * rank, target_modules="all-linear")
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT sets it by itself for GPT-2's layers
                model = get_peft_model(model, lora)
        return model.train()

    def _make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        groups = [
            {"params": [p for p in parameters if p.dim() > 1], "weight_decay": self.weight_decay},
            {"params": [p for p in parameters if p.dim() <= 1], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=self.lr or (2e-4 if self.lora_rank else 5e-5))

    def _lr_factor(self, step: int) -> float:
        if step < self.warmup_steps:
            return (step + 1) / self.warmup_steps
        return max(0.0, (self.decay_steps - step) / (self.decay_steps - self.warmup_steps)) if self.decay_steps else 1.0

    def save_assets(self, folder: Path) -> None:
        self._from_pretrained("AutoTokenizer").save_pretrained(folder)


@contextmanager
def _no_progress_bars() -> Iterator[None]:
    """Hide Hugging Face's loading progress bars, which every rank would draw over the training progress bar."""
    from transformers.utils import logging

    enabled = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        if enabled:
            logging.enable_progress_bar()
