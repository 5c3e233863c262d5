"""Measures how many sequences a text dataset fills, with the reader and the packing of the task `causal-lm`."""

from __future__ import annotations

import importlib.util
import math
import os
import statistics
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_count
from geartrain.common.options import Option
from geartrain.common.usercode.trust_policy import check_download_trusted
from geartrain.core.framework import FrameworkSpec
from geartrain.planning.job import JobConfig
from geartrain.planning.job_length import JobLength
from geartrain.planning.model_source import PretrainedModel, find_model_source
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.workloads import HF_PREFIX, find_preset
from geartrain.simulator.runs import arguments
from geartrain.simulator.workload.spec import Workload, WorkloadSpec
from geartrain.tasks.causal_lm.documents import PREFERENCE_NOTE, load_documents
from geartrain.tasks.causal_lm.records import find_files
from geartrain.tasks.hf_config_file import build_transformers_config, load_transformers_config

_MIN_CHOSEN_SEQ_LEN = 1024  # the default of causal-lm
_ESTIMATED_TOKEN = "|".join(
    (
        r" ?[A-Za-z]{1,8}",
        r" ?[\x{80}-\x{7ff}]{1,2}",  # accents, and alphabets such as Greek, Cyrillic and Arabic
        r" ?[!-/:-@\[-`{-~]{1,2}",  # punctuation
        r"\s{1,16}",
        r".",  # a digit, or a character of Chinese, for example
    )
)
_ESTIMATE_LOW = 0.75
_ESTIMATE_HIGH = 1.35
_END_TOKEN = "<|end|>"
_START_TOKEN = "<|start|>"
_GENERIC_CHAT_TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}{% endif %}"
    "{% for message in messages %}{{ bos_token or '' }}{{ message.role }}\n"
    "{% if message.role == 'assistant' %}{% generation %}"
    "{{ message.reasoning_content or message.thinking or '' }}{{ message.content or '' }}"
    "{{ message.tool_calls or '' }}{{ eos_token or '' }}{% endgeneration %}"
    "{% else %}{{ message.content }}{{ eos_token or '' }}{% endif %}{% endfor %}"
)


def measure_dataset(
    data: str, job: JobConfig, framework: FrameworkSpec, epochs: float
) -> tuple[JobLength, WorkloadSpec | Workload]:
    """Return the length of a job that trains on `data`, and the workload with a sequence length that suits it.

    Unless the workload states its `seq_len`, that is the lowest power of two from 1,024 that holds the longest example,
    up to the model's default. Examples are packed if a mask keeps them apart, and the workload then has that mask.

    Raises:
        ConfigurationError: If the model reads no text, or a library is missing.
        TaskError: If the data cannot be read.
    """
    from geartrain.tasks.causal_lm.packing import pack

    workload = job.parsed_workload
    if workload is None:
        raise ConfigurationError(
            "{} needs {}; for a task, which has its own data, give {}", *map(Option, ("data", "workload", "epochs"))
        )
    resolved = arguments.resolve_workload(workload)
    seq_len = resolved.recipe.seq_len
    if not seq_len:
        raise ConfigurationError(
            "{} measures text, which {} does not read; give {}", Option("data"), resolved.name, Option("examples")
        )
    for library in ("transformers", "datasets"):
        if importlib.util.find_spec(library) is None:
            raise ConfigurationError("{} needs {}: pip install transformers datasets", Option("data"), library)
    find_files(data)  # report a wrong path before any download
    tokenizer = _find_tokenizer(workload.model) if isinstance(workload, WorkloadSpec) else None
    is_estimate = tokenizer is None
    warnings = []
    if tokenizer is None:
        tokenizer = _estimating_tokenizer()
        warnings.append("no tokenizer was found, so tokens are estimated, and the range is wider")
    elif tokenizer.chat_template is None:
        tokenizer.chat_template = _GENERIC_CHAT_TEMPLATE
    documents, reader_notes = load_documents(data, tokenizer, seq_len)
    for note in reader_notes:
        if note == PREFERENCE_NOTE:
            warnings.append(f"{note}; DPO needs more time and memory than this plan")
        else:
            warnings.append(note)

    lengths = [len(document) for document in documents]
    source = find_model_source(resolved)
    own_models = load_framework(framework).own_models  # such frameworks pack with their own kernels
    is_packed = own_models or source is None or _separates_examples(source)
    sufficient = max(_MIN_CHOSEN_SEQ_LEN if is_packed else 1, 2 ** math.ceil(math.log2(max(lengths))))
    can_shorten = sufficient < seq_len and "seq_len" in resolved.recipe.model_options
    if can_shorten and isinstance(workload, WorkloadSpec) and workload.options.get("seq_len") is None:
        seq_len = sufficient
        workload = workload.with_options(seq_len=seq_len)
    sequences = len(pack(documents, seq_len)) if is_packed else len(documents)
    needs_mask = sequences < len(documents) and not own_models
    if needs_mask and isinstance(workload, WorkloadSpec) and resolved.recipe.model_options.get("attention") == "auto":
        workload = workload.with_options(attention="padded")
    filled = 1.0 if is_packed else statistics.mean(lengths) / seq_len  # a batch is padded only to its longest example
    note = f"{format_count(sum(lengths))} tokens per epoch; median example {statistics.median_low(lengths):,}"
    note += f", longest {max(lengths):,}"
    length = JobLength(
        samples=sequences,
        epochs=epochs,
        description=f"{format_count(len(documents))} examples",
        is_packed=is_packed,
        has_preferences=PREFERENCE_NOTE in reader_notes,
        notes=(note,),
        warnings=tuple(warnings),
        low=filled * (_ESTIMATE_LOW if is_estimate else 1.0),
        high=_ESTIMATE_HIGH if is_estimate else 1.0,
    )
    return length, workload


def _separates_examples(source: PretrainedModel) -> bool:
    """Try on a small copy of a model whether it keeps packed examples apart. Recurrent layers, for one, do not."""
    from transformers import AutoModelForCausalLM

    from geartrain.tasks.causal_lm.packing import separates_documents

    if source.head != "CausalLM":
        return False
    config = build_transformers_config(source.config, "the model").get_text_config()
    try:
        config.num_hidden_layers = min(config.num_hidden_layers, 8)  # enough for every kind of layer
        config.hidden_size = 8 * config.num_attention_heads
        config.update({key: 8 for key in config.to_dict() if key.endswith(("intermediate_size", "_rank"))})
        config.update({"vocab_size": 8, "pad_token_id": None})
        return separates_documents(AutoModelForCausalLM.from_config(config, trust_remote_code=False).float())
    except Exception:  # it does not work at that size, and not to pack is always right
        return False


def _find_tokenizer(name: str) -> Any:
    """Return the model's tokenizer, or None. That of a built-in model is used only if it is cached."""
    if preset := find_preset(name):
        hub_names = [name]
        if preset in NAMED_CONFIGS:
            hub_names = list(NAMED_CONFIGS[preset].hub_names)
        tokenizers = (_load_tokenizer(hub_name, download=False) for hub_name in hub_names)
        return next((tokenizer for tokenizer in tokenizers if tokenizer is not None), None)
    if ".py:" in name:
        return None
    source = name.removeprefix(HF_PREFIX)
    if os.path.isfile(source):
        source = str(Path(source).parent)
    tokenizer = _load_tokenizer(source, download=False)
    if tokenizer is None and not os.path.isdir(source):
        check_download_trusted(f"the tokenizer of {source}")
        tokenizer = _load_tokenizer(source, download=True)
    return tokenizer


def _load_tokenizer(source: str, download: bool) -> Any:
    """Return the tokenizer in a folder or a repository of the Hub, or None. Code that it names is never run."""
    from transformers import AutoTokenizer
    from transformers.utils import cached_file

    try:
        config_file = cached_file(source, "config.json", local_files_only=not download)
        if config_file is None:
            return None
        config = load_transformers_config(Path(config_file))
        tokenizer: Any = AutoTokenizer.from_pretrained(
            source, config=config, trust_remote_code=False, local_files_only=not download
        )
    except (OSError, ValueError, TypeError):
        return None
    # Without its files, Transformers builds a tokenizer that has little more than the special tokens.
    return tokenizer if len(tokenizer) > len(tokenizer.all_special_ids) + 2 else None


def _estimating_tokenizer() -> Any:
    """Return a tokenizer that makes a token of each short word, digit or pair of punctuation marks."""
    from tokenizers import Regex, Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.WordLevel({"text": 0}, unk_token="text"))
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(_ESTIMATED_TOKEN), "isolated")
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token=_START_TOKEN, eos_token=_END_TOKEN, chat_template=_GENERIC_CHAT_TEMPLATE
    )
