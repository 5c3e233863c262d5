"""Reads a Hugging Face `config.json` as plain data.

Transformers lets a configuration name remote code, attention kernels on the Hub and other models. Nothing that a file
names is downloaded or imported here.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, with_config
from typing_extensions import TypedDict

from geartrain.common.errors import TaskError
from geartrain.common.input_files import read_text, validate_data, validate_json
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_LAYERS

_FILE_LABEL_IN_ERRORS = "Hugging Face configuration"
_CUSTOM_MODEL_HINT = "write a function that builds the model, and give path/file.py:function"

_MAX_VALUE_BY_KEY_PATTERN = {r".*_layers?|depths?": MAX_LAYERS, r".*_experts": 2**14, r"num_labels": 2**20}
"""Upper limits on layer, expert and label counts in a config, since Transformers creates an object for each."""

_IMPLEMENTATION_KEY_PATTERN = re.compile(r"_?(attn|experts)_implementation(_internal)?")
_AllowedKernelImplementation = Literal["eager", "sdpa", "grouped_mm", "batched_mm"] | None

_PositiveInt = Annotated[int, Field(ge=1, le=MAX_INT_OPTION)]
_NumLayers = Annotated[int, Field(ge=1, le=MAX_LAYERS)]

_RopeTheta = Annotated[float, Field(gt=0, strict=True, allow_inf_nan=False)] | None

_SCHEMA_BY_KEY: Mapping[str, Any] = {
    **dict.fromkeys(("hidden_size", "n_embd", "d_model", "intermediate_size", "d_ff", "vocab_size"), _PositiveInt),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads", "n_head", "d_kv"), _PositiveInt),
    **dict.fromkeys(("num_hidden_layers", "n_layer"), _NumLayers),
    "rope_theta": _RopeTheta,
    "tie_word_embeddings": bool,
}


@with_config(ConfigDict(extra="allow"))
class _BaseHFConfigSchema(TypedDict):
    model_type: str
    architectures: Annotated[list[str] | None, Field(default=None)]


def read_hf_config(path: Path) -> Mapping[str, Any]:
    """Read a configuration file. Raises `TaskError` if it has no `model_type` or an invalid size."""
    source = repr(str(path))
    config = validate_json(
        _BaseHFConfigSchema, read_text(path, "configuration", TaskError), source, _FILE_LABEL_IN_ERRORS, TaskError
    )
    _check_hf_config_values(config, source)
    return config


def _check_hf_config_values(value: Any, source: str, key: str = "") -> None:
    """Reject values from which Transformers would build a meaningless model, also in nested configurations."""
    name = key.rpartition(".")[2]
    if isinstance(value, Mapping):
        for child, item in value.items():
            _check_hf_config_values(item, source, f"{key}.{child}".lstrip("."))
    elif isinstance(value, list):
        for item in value:
            _check_hf_config_values(item, source, key)
    elif name in _SCHEMA_BY_KEY and value is not None:
        _validate_against_schema(_SCHEMA_BY_KEY[name], value, source, key)


def load_transformers_config(path: Path) -> Any:
    """Return the Transformers configuration in the file `path`, without network access.

    Raises:
        TaskError: If the file is invalid, or needs code or other files that it names.
    """
    config = build_transformers_config(read_hf_config(path), repr(str(path)))
    config.name_or_path = str(path.parent)
    return config


def build_transformers_config(values: Mapping[str, Any], source: str) -> Any:
    """Like `load_transformers_config`, for the contents of a file that error messages call `source`."""
    import transformers

    if values["model_type"] not in transformers.CONFIG_MAPPING:
        if "auto_map" in values:
            raise TaskError(
                f"{source} refers to custom Python code, which geartrain does not run\n  {_CUSTOM_MODEL_HINT}"
            )
        raise TaskError(
            f"{source}: model_type: expected a model of transformers {transformers.__version__}, "
            f"got {values['model_type'][:40]!r}"
        )
    with tempfile.TemporaryDirectory() as folder, block_hf_hub_requests():
        Path(folder, "config.json").write_text(json.dumps(_strip_code_references(values, source)), encoding="utf-8")
        try:
            config = transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
            complete = config.to_dict()
        except ConnectionError as error:
            raise TaskError(
                f"{source} refers to another model, which geartrain does not download\n  {_CUSTOM_MODEL_HINT}"
            ) from error
        except Exception as error:  # every configuration class has its own checks and exception types
            raise TaskError(
                f"{source} is not a valid {_FILE_LABEL_IN_ERRORS}: {' '.join(str(error).split())[:300]}"
            ) from error
    _strip_code_references(complete, source)  # also check the nested configurations that Transformers derived
    return config


def _strip_code_references(value: Any, source: str, key: str = "") -> Any:
    """Copy a Hugging Face config without entries that would load external code. Raises `TaskError` if one is needed."""
    name = key.rpartition(".")[2]
    if isinstance(value, list):
        return [_strip_code_references(item, source, key) for item in value]
    if _IMPLEMENTATION_KEY_PATTERN.fullmatch(name):
        # These import packages or download kernels. The default, SDPA, is a fused attention kernel too.
        if isinstance(value, str) and re.fullmatch(r"flash_attention_\d|flex_attention", value):
            return None
        return _validate_against_schema(_AllowedKernelImplementation, value, source, key)
    if isinstance(value, Mapping):
        stripped = {}
        for child, item in value.items():
            if child not in ("auto_map", "configuration_files", "__dict__"):
                stripped[child] = _strip_code_references(item, source, f"{key}.{child}".lstrip("."))
        return stripped
    if name == "model_type" and str(value).startswith("timm_"):
        raise TaskError(
            f"{source}: {key} names a model of timm, which is not built from a file\n  {_CUSTOM_MODEL_HINT}"
        )
    for pattern, limit in _MAX_VALUE_BY_KEY_PATTERN.items():
        if type(value) is int and value > limit and re.fullmatch(pattern, name):
            _validate_against_schema(Annotated[int, Field(le=limit)], value, source, key)
    return value


def _validate_against_schema(schema: Any, value: Any, source: str, key: str) -> Any:
    return validate_data(schema, value, source, _FILE_LABEL_IN_ERRORS, TaskError, key=key)


@contextmanager
def block_hf_hub_requests() -> Iterator[None]:
    """Make all requests to the Hugging Face Hub fail inside the block, before a connection is opened."""
    from huggingface_hub import constants

    previous = constants.HF_HUB_OFFLINE
    constants.HF_HUB_OFFLINE = True
    try:
        yield
    finally:
        constants.HF_HUB_OFFLINE = previous
