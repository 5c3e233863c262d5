"""`CausalLM`, the task that fine-tunes a pretrained Hugging Face causal language model."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from geartrain.common.errors import TaskError
from geartrain.common.input_files import read_text, record_input_file
from geartrain.common.parts import load_entry_point
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import PRETRAINED_MARK, initial_model, kept_seed
from geartrain.core.task.large_model import lazy_model, should_load_lazily
from geartrain.tasks.causal_lm.documents import Document
from geartrain.tasks.causal_lm.layouts import Columns
from geartrain.tasks.causal_lm.loading import describe_sample, load_documents
from geartrain.tasks.causal_lm.packing import IGNORE_INDEX, PackedSequences, pack, separates_documents
from geartrain.tasks.causal_lm.quantization import nf4_loading_options, prepare_quantized_layers
from geartrain.tasks.downloads import no_progress_bars
from geartrain.tasks.hf_config_file import load_transformers_config

_DEFAULT_SEQ_LEN = 1024
_EVAL_FRACTION = 0.05
_MAX_EVAL_DOCUMENTS = 512
_TOKENS_PER_EVAL_BATCH = 1024
_FLOAT_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, kw_only=True)
class CausalLM(Task):
    """Fine-tune a Hugging Face causal language model on text or conversations.

    A record holds a conversation, a prompt and its answer, or a text; a text file is one record. Conversations are
    rendered with the tokenizer's chat template. The loss covers the assistant's turns, the answer, or all of a text.
    Trained weights are float32. AdamW does not decay biases and norms, and gradients are clipped to norm 1.

    Args:
        model: Name on the Hugging Face Hub, or a local folder, with a model and its tokenizer. Its code is never run.
        data: A text, JSON, JSONL, CSV, TSV or Parquet file, or a pattern like "chats/*.jsonl", of at most 1 GiB in all
            when unpacked. Files may be compressed as .gz, .bz2, .xz or, with the package zstandard, .zst.
        eval_data: The same for evaluation. Default: the last 5% of the documents in `data`, at most 512, are held out.
        prompt_column: The field with the user's message, in a layout that is not recognized. "title+body" joins two.
        answer_column: The field with the answer to `prompt_column`.
        system_column: The field with the system prompt.
        messages_column: The field with a list of messages.
        text_column: The field with a text to learn whole. "title+body" joins two.
        ignore_columns: Fields to read the records without, like "label+context".
        seq_len: Most tokens per sequence. 0 selects 1,024, or the model's limit if that is lower. Longer texts are
            split, and longer conversations are truncated.
        packing: Put several documents into one sequence. They do not attend to each other.
        chat_template: A Jinja file that replaces the tokenizer's chat template, also in the saved model.
        lr: Peak learning rate. 0 selects 5e-5, or 2e-4 with LoRA.
        weight_decay: AdamW's weight decay.
        warmup_steps: Steps over which the learning rate rises linearly from zero.
        decay_steps: The step at which the learning rate has fallen linearly to zero. 0 keeps it constant.
        lora_rank: If positive, train only LoRA adapters of this rank, using PEFT.
        lora_alpha: The adapters' output is scaled by this over the rank. 0 selects twice the rank.
        lora_dropout: Dropout probability of the adapters' input.
        lora_targets: Names of the modules that get adapters, like "q_proj+v_proj".
        frozen_dtype: How LoRA's frozen weights are stored: "fp32", "bf16", "fp16" (with loss scaling), or "nf4",
            which quantizes the linear layers to 4 bits with bitsandbytes, as in QLoRA.
        bf16: Compute in bfloat16 mixed precision.

    Raises:
        TaskError: If an option is invalid, a library is missing, or the model or data cannot be loaded.
    """

    name = "causal-lm"
    source = "your model and data: causal-lm:model=NAME,data=FILE"
    batch_per_worker = 8
    keeps_vocabulary = True
    coupled_loss = False  # each token is predicted from its own sequence

    model: str = field(default="", metadata={"downloads": True})
    data: str = ""
    eval_data: str = ""
    prompt_column: str = ""
    answer_column: str = ""
    system_column: str = ""
    messages_column: str = ""
    text_column: str = ""
    ignore_columns: str = ""
    seq_len: int = 0
    packing: bool = True
    chat_template: str = ""
    lr: float = field(default=0.0, metadata={"hyperparameter": True})
    weight_decay: float = field(default=0.01, metadata={"hyperparameter": True})
    warmup_steps: int = field(default=0, metadata={"hyperparameter": True})
    decay_steps: int = field(default=0, metadata={"hyperparameter": True})
    lora_rank: int = 0
    lora_alpha: float = 0.0
    lora_dropout: float = 0.0
    lora_targets: str = "all-linear"
    frozen_dtype: str = "fp32"
    bf16: bool = False

    def __post_init__(self) -> None:
        self._check_options()
        seq_len = self._resolve_seq_len()
        train_documents, eval_documents, notes = self._load_documents(seq_len)
        train_data = self._to_sequences(train_documents, seq_len)
        eval_data = self._to_sequences(eval_documents, seq_len)
        object.__setattr__(self, "notes", tuple(notes))
        object.__setattr__(self, "_is_packed", train_data.has_shared_sequences or eval_data.has_shared_sequences)
        object.__setattr__(self, "quantized", self.frozen_dtype == "nf4")
        autocast = None
        if self.bf16:
            autocast = torch.bfloat16
        elif self.frozen_dtype == "fp16":  # its gradients would underflow without the loss scaling that this enables
            autocast = torch.float16
        super().__init__(
            model=self._load_model,
            train_data=train_data,
            eval_data=eval_data,
            eval_batch_size=max(1, _TOKENS_PER_EVAL_BATCH // seq_len),
            loss=_token_loss,
            optimizer=self._make_optimizer,
            lr_scheduler=self._make_scheduler,
            max_grad_norm=1.0,
            autocast=autocast,
        )

    def _check_options(self) -> None:
        if not (self.model and self.data):
            raise TaskError("causal-lm needs a model and data, e.g. causal-lm:model=distilbert/distilgpt2,data=a.txt")
        if bool(self.prompt_column) != bool(self.answer_column):
            raise TaskError("causal-lm: prompt_column and answer_column need each other; give both")
        if sum(map(bool, (self.answer_column, self.messages_column, self.text_column))) > 1:
            raise TaskError("causal-lm: give only one of answer_column, messages_column and text_column")
        for option in ("seq_len", "lr", "weight_decay", "warmup_steps", "decay_steps", "lora_rank", "lora_alpha"):
            if getattr(self, option) < 0:
                raise TaskError(f"causal-lm: {option}={getattr(self, option)} is negative; give 0 or more")
        if self.seq_len == 1:
            raise TaskError("causal-lm: seq_len=1 leaves no token to predict; give at least 2")
        if 0 < self.decay_steps <= self.warmup_steps:
            raise TaskError(f"causal-lm: decay_steps={self.decay_steps} must exceed warmup_steps={self.warmup_steps}")
        if not 0 <= self.lora_dropout < 1:
            raise TaskError(f"causal-lm: lora_dropout={self.lora_dropout} is no probability; give 0 to below 1")
        if self.frozen_dtype not in (*_FLOAT_DTYPES, "nf4"):
            raise TaskError(f"causal-lm: frozen_dtype={self.frozen_dtype} is unknown; give fp32, bf16, fp16 or nf4")
        if self.frozen_dtype == "fp16" and self.bf16:
            raise TaskError("causal-lm: frozen_dtype=fp16 computes in float16; with bf16=true, give frozen_dtype=bf16")
        for option in ("lora_alpha", "lora_dropout", "lora_targets", "frozen_dtype"):
            if not self.lora_rank and getattr(self, option) != getattr(CausalLM, option):
                raise TaskError(f"causal-lm: {option} has no effect without adapters; add lora_rank=N")
        libraries = ["transformers", "datasets"]
        if self.lora_rank:
            libraries.append("peft")
        if self.frozen_dtype == "nf4":
            libraries.append("bitsandbytes")
        for library in libraries:
            if importlib.util.find_spec(library) is None:
                raise TaskError(f"causal-lm needs {library}: pip install {' '.join(libraries)}")

    def _resolve_seq_len(self) -> int:
        limit = getattr(self._load_config(), "max_position_embeddings", None)
        if not limit or limit < 0:
            return self.seq_len or _DEFAULT_SEQ_LEN
        if self.seq_len > limit:
            raise TaskError(f"causal-lm: seq_len={self.seq_len} is too long for {self.model}; give at most {limit}")
        return self.seq_len or min(_DEFAULT_SEQ_LEN, limit)

    def model_config_text(self) -> str:
        """Return the model's configuration, under which its trace is cached."""
        return str(self._load_config().to_json_string())

    def _load_config(self) -> Any:
        from transformers.utils import cached_file

        with self._explain_load_errors():
            path = cached_file(self.model, "config.json")
            if path is None:
                raise FileNotFoundError("it has no config.json")
        config = load_transformers_config(Path(path))
        if getattr(config, "quantization_config", None):  # it would import a library, or download kernels
            raise TaskError(f"causal-lm: {self.model} is quantized; give the original model, and frozen_dtype=nf4")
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
            with no_progress_bars():
                yield
        except (OSError, ValueError) as error:
            raise TaskError(
                f"causal-lm cannot load model={self.model}: {str(error).partition(chr(10))[0]}\n"
                "  give the name of a causal language model on the Hugging Face Hub, or a folder with one"
            ) from error

    def _load_tokenizer(self) -> Any:
        tokenizer = self._from_pretrained("AutoTokenizer")
        if self.chat_template:
            tokenizer.chat_template = read_text(self.chat_template, "chat template", TaskError)
            record_input_file(self.chat_template)
        return tokenizer

    def _load_documents(self, seq_len: int) -> tuple[list[Document], list[Document], list[str]]:
        """Return the documents for training and for evaluation, and notes on what is left out. Set `sample_preview`."""
        tokenizer = self._load_tokenizer()
        columns = Columns(
            prompt=self.prompt_column,
            answer=self.answer_column,
            system=self.system_column,
            messages=self.messages_column,
            text=self.text_column,
            ignored=self.ignore_columns,
        )
        documents, notes = load_documents(self.data, columns, tokenizer, seq_len)
        object.__setattr__(self, "sample_preview", describe_sample(documents[0], tokenizer))
        if self.eval_data:
            eval_documents, eval_notes = load_documents(self.eval_data, columns, tokenizer, seq_len)
            return documents, eval_documents, notes + eval_notes
        if len(documents) == 1:
            raise TaskError(
                f"causal-lm: {self.data!r} has one document of {len(documents[0])} tokens, so none can be held out; "
                "give more data, a smaller seq_len, or eval_data"
            )
        held_out = min(max(1, int(_EVAL_FRACTION * len(documents))), _MAX_EVAL_DOCUMENTS)
        return documents[:-held_out], documents[-held_out:], notes

    def _to_sequences(self, documents: list[Document], seq_len: int) -> PackedSequences:
        if self.packing:
            return PackedSequences(pack(documents, seq_len))
        return PackedSequences([[document] for document in documents])

    def check_model(self) -> None:
        """Raise `TaskError` if the adapters do not fit the model, or if it mixes the documents of a sequence."""
        if self.lora_rank:
            with torch.device("meta"):
                self._load_model()
        if vars(self)["_is_packed"] and not self._separates_documents:
            raise TaskError(
                f"causal-lm: {self.model} lets packed documents see each other, as recurrent layers do; "
                "give packing=false"
            )

    def schedule_steps(self) -> int | None:
        return self.decay_steps or None

    def warnings_for_steps(self, steps: int) -> list[str]:
        if not 0 < self.decay_steps < steps:
            return []
        return [f"steps {self.decay_steps + 1} to {steps} have a learning rate of 0; give decay_steps={steps}"]

    @cached_property
    def _separates_documents(self) -> bool:
        if (seed := kept_seed()) is not None:
            return separates_documents(initial_model(self, seed))
        # In the stored precision, the weights are mapped from their files instead of copied.
        load = partial(self._from_pretrained, "AutoModelForCausalLM", dtype="auto")
        if not (self.quantized or should_load_lazily(self)):
            return separates_documents(load())
        with lazy_model(DeferredInitModel(load)) as model:
            return separates_documents(model)

    def trace_workload(self, seed: int) -> Any:
        """Return the costs of a step. Only the simulator calls this, and it also provides the implementation."""
        return load_entry_point("geartrain.training", "trace_causal_lm")(self, seed)

    @property
    def _base_dtype(self) -> torch.dtype:
        """The dtype of the pretrained weights that are not quantized."""
        if self.quantized:
            return torch.bfloat16 if self.bf16 else torch.float32
        return _FLOAT_DTYPES[self.frozen_dtype]

    def _load_model(self) -> nn.Module:
        from transformers import AutoModelForCausalLM

        model: nn.Module
        dtype = self._base_dtype
        if torch.get_default_device().type == "meta":  # only the structure is needed, and from_pretrained rejects it
            model = AutoModelForCausalLM.from_config(self._load_config(), dtype=dtype, trust_remote_code=False)
        else:
            options = nf4_loading_options(dtype) if self.quantized else {}
            model, info = self._from_pretrained(
                "AutoModelForCausalLM", dtype=dtype, output_loading_info=True, **options
            )
            vars(model)[PRETRAINED_MARK] = not info["missing_keys"]  # those are initialized at random
            prepare_quantized_layers(model)
        if getattr(model, "loss_type", None) is None:
            # Transformers infers it from the class name, and warns of older names such as GPT2LMHeadModel.
            vars(model)["loss_type"] = "ForCausalLM"
        if self.lora_rank:
            model = self._add_adapters(model)
        return model.train()

    def _add_adapters(self, model: Any) -> nn.Module:
        from peft import LoraConfig, get_peft_model

        targets: str | list[str] = self.lora_targets
        if self.lora_targets != "all-linear":
            targets = self.lora_targets.split("+")
            self._check_lora_targets(model, targets)
        options: dict[str, Any] = {
            "r": self.lora_rank,
            "lora_alpha": self.lora_alpha or 2 * self.lora_rank,
            "lora_dropout": self.lora_dropout,
            "target_modules": targets,
            "fan_in_fan_out": _has_transposed_weights(model, targets),
        }
        try:
            adapted: nn.Module = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", **options))
        except ValueError as error:
            reason = str(error).partition("\n")[0]
            raise TaskError(f"causal-lm: PEFT rejects lora_targets={self.lora_targets}: {reason}") from error
        return adapted

    def _check_lora_targets(self, model: nn.Module, targets: list[str]) -> None:
        """Raise `TaskError` for a name that matches no module. PEFT ignores it if another name matches."""
        layers = [name for name, module in model.named_modules() if _has_matrix(module)]
        for target in targets:
            if not any(f".{name}".endswith(f".{target}") for name in layers):
                known = dict.fromkeys(name.rpartition(".")[2] for name in layers)
                raise TaskError(
                    f"causal-lm: {self.model} has no layer {target!r} for lora_targets; it has {', '.join(known)}"
                )

    def _make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        groups = [
            {"params": [p for p in parameters if p.dim() > 1], "weight_decay": self.weight_decay},
            {"params": [p for p in parameters if p.dim() <= 1], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=self.lr or (2e-4 if self.lora_rank else 5e-5))

    def _make_scheduler(self, optimizer: torch.optim.Optimizer) -> LRScheduler:
        from transformers import get_scheduler

        shape = "linear" if self.decay_steps else "constant_with_warmup"
        scheduler: LRScheduler = get_scheduler(shape, optimizer, self.warmup_steps, self.decay_steps)
        return scheduler

    def save_assets(self, folder: Path) -> None:
        self._load_tokenizer().save_pretrained(folder)


def _has_matrix(module: nn.Module) -> bool:
    return any(parameter.dim() > 1 for parameter in module.parameters(recurse=False))


def _has_transposed_weights(model: nn.Module, targets: str | list[str]) -> bool:
    """Return whether LoRA adapts `Conv1D` layers, as in GPT-2, whose weights have the shape (inputs, outputs)."""
    from transformers.pytorch_utils import Conv1D

    for name, module in model.named_modules():
        if not isinstance(module, Conv1D):
            continue
        if targets == "all-linear" or any(f".{name}".endswith(f".{target}") for target in targets):
            return True
    return False


def _token_loss(model: nn.Module, batch: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
    """Return the mean loss and the number of labels, so that every label weighs the same on all workers."""
    num_labels = (batch["labels"] != IGNORE_INDEX).sum()
    return model(**batch, use_cache=False).loss, num_labels
