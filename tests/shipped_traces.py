"""Writes the traces that come with the package. Run `python -m tests.shipped_traces`; it takes ten minutes.

Given names of presets, it rewrites only those, and takes the others to be unchanged.
"""

import gc
import json
import lzma
import os
import re
import sys
from dataclasses import replace
from fractions import Fraction
from functools import cache
from importlib import metadata

from pydantic import TypeAdapter

from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.models.shipped_traces import (
    INDEX_FILE,
    TRACES_FOLDER,
    TRACES_SUFFIX,
    TraceIndex,
    describe_presets,
    evaluate_polynomials,
    trace_key,
)
from geartrain.simulator.models.trace_cache import source_digest, workload_from_json, workload_to_json
from geartrain.simulator.models.workload_options import (
    parse_workload_spec,
    resolve_preset_options,
    resolve_workload_options,
)
from geartrain.simulator.models.workloads import fused_kernel_options

LIBRARIES = ("torch", "transformers", "peft")

FINE_TUNED_FAMILIES = ("llama3", "qwen3", "gemma3", "mixtral", "gpt-oss")
MAX_FINE_TUNED_PARAMETERS = 75e9


# These are primes, so that no other dimension of a model equals the length by chance.
SHORTEST = 31
LONGEST = 131_101
MIDDLE_OFFSET = 211
NUMBER = re.compile(r"(?<=[:,\[])(-?\d[\d.e+-]*)(?=[,\]}])")


def tunings(preset):
    if preset.startswith(FINE_TUNED_FAMILIES) and PRESETS[preset].num_parameters <= MAX_FINE_TUNED_PARAMETERS:
        return ["full", "lora", "qlora"]
    return ["full"]


def length_ranges(preset):
    """Return the ranges of sequence lengths within which a model is expected to run the same operators."""
    model = PRESETS[preset]
    if not model.repeat_blocks or model.num_parameters > MAX_FINE_TUNED_PARAMETERS:
        return []
    if model.model_type == "bert":
        return [(SHORTEST, model.options["max_position_embeddings"])]
    if window := model.options.get("sliding_window"):  # from there on, attention has a mask
        return [
            (start, stop) for start, stop in [(SHORTEST, window - 1), (window, LONGEST)] if stop - start > MIDDLE_OFFSET
        ]
    return [(SHORTEST, model.options.get("n_positions", LONGEST))]


def fit_polynomials(trace_text, shortest, longest):
    """Return a trace whose numbers are quadratic in the sequence length, or None if they are not.

    Three traces determine the coefficients. Those of sizes are whole numbers, or small fractions of a byte. Rounding or
    a branch on the length instead leaves the large odd distances between the lengths in their denominators.
    """
    middle = shortest + MIDDLE_OFFSET
    traces = []
    for seq_len in (shortest, middle, longest):
        traces.append(NUMBER.split(trace_text(seq_len)))
        if traces[-1][::2] != traces[0][::2]:  # other operators ran
            return None

    @cache
    def fit(*numbers):
        first, second, third = (Fraction(float(number)) for number in numbers)
        slope = (second - first) / (middle - shortest)
        quadratic = ((third - second) / (longest - middle) - slope) / (longest - shortest)
        linear = slope - quadratic * (shortest + middle)
        coefficients = (first - linear * shortest - quadratic * shortest**2, linear, quadratic)
        if any(16 % value.denominator for value in coefficients):
            return None
        return "<{} {} {}>".format(*map(float, coefficients))

    parts = [texts[0] if len(set(texts)) == 1 else fit(*texts) for texts in zip(*traces, strict=True)]
    return None if None in parts else "".join(parts)


def trace_ranges(preset, options):
    """Return the shortest length, the longest length and the text of each trace. The first has the default length."""

    @cache
    def trace_text(seq_len):
        model_options = {**options.model_options, "seq_len": seq_len} if seq_len else options.model_options
        traced = PRESETS[preset].trace(preset, replace(options, model_options=model_options))
        assert all(layer.forward_kernels or not layer.num_kernels for layer in traced.step.layers), preset
        return "\t".join(
            [workload_to_json(traced.step), json.dumps(traced.traced_as), json.dumps(traced.linear_layers)]
        )

    default = options.model_options.get("seq_len", 0)
    ranges = []
    for shortest, longest in length_ranges(preset):
        if text := fit_polynomials(trace_text, shortest, longest):
            ranges.append((shortest, longest, text))
    if not any(shortest <= default <= longest for shortest, longest, _ in ranges):
        ranges.append((default, default, trace_text(default)))
    return sorted(ranges, key=lambda entry: not entry[0] <= default <= entry[1])


def trace_lines(preset):
    """Yield the lines of a preset's file: under autocast, with cast weights, and with a framework's fused kernels."""
    model = PRESETS[preset]
    for tuning in tunings(preset):
        options = resolve_workload_options(parse_workload_spec(f"{preset}:tuning={tuning}"))
        options = resolve_preset_options(preset, options, model.options, is_transformer=model.is_transformer)
        ranges = trace_ranges(preset, options)
        variants = {trace_key(options): ranges}
        if model.is_transformer:
            cast = replace(options, autocast=False)
            variants[trace_key(cast)] = trace_ranges(preset, cast)
            step = evaluate_polynomials(ranges[0][2], model.options["seq_len"]).partition("\t")[0]
            kernels = fused_kernel_options(workload_from_json(step).recipe)
            if kernels and tuning == "full":
                fused = replace(cast, model_options={**cast.model_options, **kernels})
                variants[trace_key(fused)] = trace_ranges(preset, fused)
        for key, entries in variants.items():
            for shortest, longest, text in entries:
                yield f"{key}\t{shortest}\t{longest}\t{text}\n"


def trace(name):
    spec = parse_workload_spec(name)
    return PRESETS[spec.model].workload(name, resolve_workload_options(spec))


def library_versions():
    return {name: metadata.version(name).partition("+")[0] for name in LIBRARIES}


def write_traces(presets):
    digest = source_digest()
    TRACES_FOLDER.mkdir(exist_ok=True)
    (TRACES_FOLDER / INDEX_FILE).unlink(missing_ok=True)  # so that an interrupted run leaves nothing that is used
    for path in TRACES_FOLDER.glob(f"*{TRACES_SUFFIX}"):
        if path.name.removesuffix(TRACES_SUFFIX) not in PRESETS:
            path.unlink()
    for preset in presets:
        lines = list(trace_lines(preset))
        (TRACES_FOLDER / f"{preset}{TRACES_SUFFIX}").write_bytes(lzma.compress("".join(lines).encode()))
        gc.collect()
        gc.freeze()  # later collections need not visit the modules that tracing has imported
        print(preset, *("-".join(line.split("\t", 3)[1:3]) for line in lines), flush=True)
    index = TraceIndex(source_digest=digest, libraries=library_versions(), presets=describe_presets())
    (TRACES_FOLDER / INDEX_FILE).write_bytes(TypeAdapter(TraceIndex).dump_json(index, indent=1) + b"\n")


if __name__ == "__main__":
    # Llama 4 builds its attention masks in the order of a set of strings, which depends on this seed.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    write_traces(sys.argv[1:] or PRESETS)
