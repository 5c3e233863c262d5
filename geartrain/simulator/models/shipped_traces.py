"""The traces of the presets that come with the package, with which predictions need neither PyTorch nor Transformers.

The folder `traces` holds `index.json`, which describes the presets, and one file per preset. Each line of such a file
has, separated by tabs, a key that stands for a set of options, the shortest and the longest sequence that it holds for,
and the trace as JSON. There `<a b c>` stands for the number `a + b * seq_len + c * seq_len**2`.

`python -m tests.shipped_traces` writes them. They are used only while the sources that affect tracing are unchanged, so
a change to a model or to the tracer takes effect at once.
"""

from __future__ import annotations

import json
import logging
import lzma
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from pydantic import TypeAdapter

from geartrain.simulator.models.model_trace import ModelTrace, traced_options
from geartrain.simulator.models.trace_cache import source_digest, workload_from_json
from geartrain.simulator.models.workload_options import OptionValue, WorkloadOptions, resolve_preset_options
from geartrain.simulator.workload.spec import Workload

logger = logging.getLogger(__name__)

TRACES_FOLDER = Path(__file__).with_name("traces")
INDEX_FILE = "index.json"
TRACES_SUFFIX = ".traces.xz"


@dataclass(frozen=True, kw_only=True)
class PresetMetadata:
    """The fields of a `ModelPreset` that are plain data."""

    num_parameters: int | None
    source: str
    options: Mapping[str, OptionValue | tuple[str, ...]]
    is_transformer: bool


@dataclass(frozen=True, kw_only=True)
class TraceIndex:
    """The content of `index.json`.

    Attributes:
        source_digest: The digest of the sources from which the traces were made.
        libraries: The versions of the libraries that made them, by name.
        presets: All presets by name.
    """

    source_digest: str
    libraries: Mapping[str, str]
    presets: Mapping[str, PresetMetadata]


@cache
def current_index() -> TraceIndex | None:
    """Return the index of the shipped traces, or None if they are missing or were made from other sources."""
    try:
        index = TypeAdapter(TraceIndex).validate_json((TRACES_FOLDER / INDEX_FILE).read_bytes())
    except (OSError, ValueError) as error:
        logger.info("Ignoring the shipped traces: %s", error)
        return None
    if index.source_digest != source_digest():
        logger.info("Ignoring the shipped traces, which were made from other sources")
        return None
    return index


@cache
def preset_metadata() -> Mapping[str, PresetMetadata]:
    """Return the metadata of all presets by name."""
    index = current_index()
    return index.presets if index else describe_presets()


def describe_presets() -> dict[str, PresetMetadata]:
    """Return the metadata of all presets from their definitions, which need PyTorch."""
    from geartrain.simulator.models.presets import PRESETS

    described = {}
    for name, preset in PRESETS.items():
        described[name] = PresetMetadata(
            num_parameters=preset.num_parameters,
            source=preset.source,
            options=preset.options,
            is_transformer=preset.is_transformer,
        )
    return described


def trace_key(options: WorkloadOptions) -> str:
    """Return a key that is equal for resolved options that give the same trace, apart from the sequence length."""
    options = traced_options(options)
    model_options = {key: value for key, value in options.model_options.items() if key != "seq_len"}
    return repr(replace(options, transformer_dtype="", model_options=model_options))


def load_shipped_trace(preset: str, options: WorkloadOptions, *, name: str) -> Workload | None:
    """Return the shipped trace of a preset as the workload `name`, or None if there is none for these options.

    Raises:
        ConfigurationError: If the preset does not accept an option.
    """
    if current_index() is None:
        return None
    metadata = preset_metadata()[preset]
    options = resolve_preset_options(preset, options, metadata.options, is_transformer=metadata.is_transformer)
    seq_len = int(options.model_options.get("seq_len", 0))
    wanted = trace_key(options)
    path = TRACES_FOLDER / f"{preset}{TRACES_SUFFIX}"
    with lzma.open(path, "rt", encoding="utf-8") as lines:
        for line in lines:
            key, shortest, longest, text = line.split("\t", 3)
            if key == wanted and int(shortest) <= seq_len <= int(longest):
                logger.info("Loaded the trace of %s from %s", name, path)
                step, traced_as, linear_layers = evaluate_polynomials(text, seq_len).split("\t")
                trace = ModelTrace(workload_from_json(step), json.loads(traced_as), tuple(json.loads(linear_layers)))
                return trace.workload(name, options)
    return None


def evaluate_polynomials(text: str, seq_len: int) -> str:
    """Replace each `<a b c>` in a shipped trace with its value."""

    @cache
    def evaluate(coefficients: str) -> str:
        constant, linear, quadratic = map(float, coefficients.split())
        value = constant + linear * seq_len + quadratic * seq_len**2
        return str(int(value) if value.is_integer() else value)

    return re.sub("<(.*?)>", lambda match: evaluate(match[1]), text)
