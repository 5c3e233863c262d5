"""Workload transformations for precision and activation checkpointing, without retracing.

with_dtype(w, "bf16")                         16-bit parameters, gradients and compute
with_dtype(w, "bf16_mixed")                   16-bit compute, with fp32 master weights and gradients
with_dtype(w, "tf32")                         fp32, with matmuls at tf32 throughput
with_activation_checkpointing(w, "blocks")    each block saves its input and recomputes its forward pass
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import accumulate

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.core.model.analysis.structure import Block
from geartrain.simulator.workload.spec import Kernel, Layer, LinearInBatchSize, PeakMemory, StepMemory, Workload

DTYPES = ("fp32", "tf32", "bf16", "fp16", "bf16_mixed", "fp16_mixed")
CHECKPOINTING_MODES = ("none", "blocks", "all")

_TORCH_DTYPE_NAMES = {"bf16": "bfloat16", "fp16": "float16"}
_MATMUL_OPS = re.compile(r"\b(mm|addmm|bmm|baddbmm|_addmm_activation|convolution|convolution_backward)\b")
ELEMENT_SIZES = {"float64": 8, "int64": 8, "float32": 4, "int32": 4, "bfloat16": 2, "float16": 2}
"""Bytes per element. Unlisted dtypes (bool, int8) take one byte."""


def with_dtype(workload: Workload, dtype: str) -> Workload:
    """Convert a workload traced in fp32 to another dtype.

    For 16-bit dtypes all saved activations are halved, including masks and indices. Tracing in the target dtype, as
    `get_workload` does, avoids this approximation.

    Args:
        workload: Workload in fp32.
        dtype: "fp32", "tf32", "bf16", "fp16", "bf16_mixed" or "fp16_mixed".

    Raises:
        UnknownNameError: If `dtype` is not supported.
        ConfigurationError: If the workload is not in fp32.
    """
    if dtype not in DTYPES:
        raise UnknownNameError("workload dtype", dtype, DTYPES)
    if workload.dtype != "fp32":
        raise ConfigurationError(
            f"{workload.name} is already in {workload.dtype}; only an fp32 workload can be converted to {dtype}"
        )
    if dtype == "fp32":
        return workload
    workload = replace(workload, recipe=replace(workload.recipe, precision=dtype))
    match dtype:
        case "tf32":
            layers = tuple(_map_kernels(layer, _matmul_to_tf32) for layer in workload.layers)
            return replace(workload, layers=layers, dtype="tf32", gradient_dtype="fp32")
        case "bf16_mixed" | "fp16_mixed":
            return with_master_weights(_to_half_precision(workload, dtype.removesuffix("_mixed"), fp32_loss=True))
    return _to_half_precision(workload, dtype)


@lru_cache(maxsize=16)
def with_param_dtype(workload: Workload, dtype: str | None) -> Workload:
    """Return the workload as it runs if its parameters are cast to `dtype` for use. None changes nothing.

    Raises:
        ConfigurationError: If the workload already computes in a dtype of another size.
    """
    if dtype is None or workload.compute_element_size == (4 if dtype == "fp32" else 2):
        return workload
    if workload.dtype != "fp32":
        raise ConfigurationError(
            f"param_dtype={dtype} cannot be predicted for {workload.name}, which computes in {workload.dtype}; "
            "give the workload dtype=fp32, or leave out param_dtype"
        )
    return with_dtype(workload, f"{dtype}_mixed")


@lru_cache(maxsize=16)
def with_tf32_convolutions(workload: Workload) -> Workload:
    """Return an fp32 workload as PyTorch runs it by default on GPUs that have tf32: only its convolutions use that."""

    def convert(kernel: Kernel) -> Kernel:
        return _matmul_to_tf32(kernel) if "convolution" in kernel.op else kernel

    layers = tuple(_map_kernels(layer, convert) for layer in workload.layers)
    if layers == workload.layers:
        return workload
    return replace(workload, layers=layers, recipe=replace(workload.recipe, precision="tf32"))


def _matmul_to_tf32(kernel: Kernel) -> Kernel:
    return replace(kernel, dtype="tf32") if kernel.dtype == "fp32" and _MATMUL_OPS.search(kernel.op) else kernel


def with_kernels(layer: Layer, forward: Sequence[Kernel], backward: Sequence[Kernel]) -> Layer:
    """Return a copy of a layer description with the given kernels, and its total FLOPs and bytes recomputed."""
    totals = [[0.0] * 4, [0.0] * 4]
    for total, kernels in zip(totals, (forward, backward), strict=True):
        for kernel in kernels:
            for index, value in enumerate((*kernel.flop, *kernel.nbytes)):
                total[index] += kernel.count * value
    return replace(
        layer,
        forward_kernels=tuple(forward),
        num_kernels=sum(kernel.count for kernel in forward),
        forward_fixed_flop=totals[0][0],
        forward_flop=totals[0][1],
        forward_fixed_bytes=totals[0][2],
        forward_bytes=totals[0][3],
        backward_kernels=tuple(backward),
        num_backward_kernels=sum(kernel.count for kernel in backward),
        backward_fixed_flop=totals[1][0],
        backward_flop=totals[1][1],
        backward_fixed_bytes=totals[1][2],
        backward_bytes=totals[1][3],
    )


def _map_kernels(layer: Layer, fn: Callable[[Kernel], Kernel]) -> Layer:
    """Return the layer with `fn` applied to each kernel, without recomputing the layer's total FLOPs and bytes."""
    return replace(
        layer,
        forward_kernels=tuple(fn(kernel) for kernel in layer.forward_kernels),
        backward_kernels=tuple(fn(kernel) for kernel in layer.backward_kernels),
    )


def _to_half_precision(workload: Workload, dtype: str, *, fp32_loss: bool = False) -> Workload:
    layers = tuple(_layer_to_half_precision(layer, dtype, fp32_loss) for layer in workload.layers)
    memory = workload.memory
    if memory is not None:
        memory = StepMemory(
            buffers=memory.buffers // 2,
            forward=_adjust_peak_memory(memory.forward, factor=0.5),
            backward_fresh=_adjust_peak_memory(memory.backward_fresh, factor=0.5),
            backward_kept=_adjust_peak_memory(memory.backward_kept, factor=0.5),
            update=memory.update // 2,
        )
    frozen = tuple(replace(p, element_size=min(2, p.element_size)) for p in workload.frozen_parameters)
    workload = replace(workload, frozen_parameters=frozen)
    half_blocks = tuple(_block_to_half_precision(block, dtype) for block in workload.blocks)
    return replace(
        workload, layers=layers, dtype=dtype, element_size=2, blocks=half_blocks, memory=memory, update_operations=()
    )


def _block_to_half_precision(block: Block, dtype: str) -> Block:
    return replace(block, dtype=_TORCH_DTYPE_NAMES[dtype], element_size=2) if block.dtype == "float32" else block


def _layer_to_half_precision(layer: Layer, dtype: str, fp32_loss: bool) -> Layer:
    def halved(kernel: Kernel) -> Kernel:
        if fp32_loss and "log_softmax" in kernel.op:  # as under autocast
            return kernel
        # Only float traffic is halved. Indices and masks are moved once and keep their size.
        rest = _sum_fixed_and_per_sample(
            tensor_bytes(kernel, index) for index, kind in enumerate(kernel.dtypes) if kind != "float32"
        )
        fixed, slope = (total - other for total, other in zip(kernel.nbytes, rest, strict=True))
        return replace(
            kernel,
            dtypes=tuple(_TORCH_DTYPE_NAMES[dtype] if kind == "float32" else kind for kind in kernel.dtypes),
            nbytes=(max(fixed, 0.0) / 2 + rest[0], max(slope, 0.0) / 2 + rest[1]),
            dtype=dtype if kernel.dtype in ("fp32", "tf32") else kernel.dtype,
        )

    changed = _map_kernels(layer, halved)
    forward = _total_memory_traffic(changed.forward_kernels) or _halve_fixed_and_per_sample(
        layer.forward_fixed_bytes, layer.forward_bytes
    )
    backward = _total_memory_traffic(changed.backward_kernels) or _halve_fixed_and_per_sample(
        layer.backward_fixed_bytes, layer.backward_bytes
    )
    return replace(
        changed,
        forward_fixed_bytes=forward[0],
        forward_bytes=forward[1],
        backward_fixed_bytes=backward[0],
        backward_bytes=backward[1],
        activation=layer.activation / 2,
        fixed_activation=layer.fixed_activation / 2,
        recomputed_activation=layer.recomputed_activation / 2,
        forward_held=_adjust_peak_memory(layer.forward_held, factor=0.5),
        backward_held=_adjust_peak_memory(layer.backward_held, factor=0.5),
    )


def _total_memory_traffic(kernels: Sequence[Kernel]) -> LinearInBatchSize | None:
    return (
        _sum_fixed_and_per_sample(_scale_fixed_and_per_sample(kernel.nbytes, kernel.count) for kernel in kernels)
        if kernels
        else None
    )


def _halve_fixed_and_per_sample(fixed: float, slope: float) -> LinearInBatchSize:
    return fixed / 2, slope / 2


def with_master_weights(workload: Workload) -> Workload:
    """Convert a 16-bit workload to mixed precision, with fp32 parameters, gradients and optimizer state.

        forward     casts each parameter to 16 bits once per step    6 bytes of traffic per element, 2 retained
        backward    casts each gradient to fp32                      6 bytes of traffic per element

    With AdamW this takes 16 bytes per parameter (parameter 4, gradient 4, state 8), plus 2 for the copy.
    """
    numel = workload.num_parameters
    memory = workload.memory
    if memory is not None:
        memory = replace(
            memory,
            forward=_adjust_peak_memory(memory.forward, fixed=2 * numel),
            backward_fresh=_adjust_peak_memory(memory.backward_fresh, fixed=4 * numel),
            backward_kept=_adjust_peak_memory(memory.backward_kept, fixed=2 * numel),
            update=2 * memory.update,
        )
    layers = tuple(with_weight_casts(layer, workload.dtype) for layer in workload.layers)
    return replace(workload, layers=layers, element_size=4, gradient_dtype="fp32", memory=memory, update_operations=())


def with_weight_casts(layer: Layer, dtype: str) -> Layer:
    """Return `layer` with kernels that cast each fp32 parameter to the 16-bit `dtype`, and its gradient back."""
    if not layer.parameters or not layer.num_kernels:
        return layer
    half_dtype = _TORCH_DTYPE_NAMES[dtype]
    down, up = (
        tuple(_cast_kernel(parameter.shape, dtypes) for parameter in layer.parameters)
        for dtypes in (("float32", half_dtype), (half_dtype, "float32"))
    )
    moved = sum(6.0 * parameter.numel for parameter in layer.parameters)
    return replace(
        layer,
        forward_fixed_bytes=layer.forward_fixed_bytes + moved,
        backward_fixed_bytes=layer.backward_fixed_bytes + moved,
        num_kernels=layer.num_kernels + len(down),
        num_backward_kernels=layer.num_backward_kernels + len(up),
        forward_kernels=(*down, *layer.forward_kernels) if layer.forward_kernels else (),
        backward_kernels=(*layer.backward_kernels, *up) if layer.backward_kernels else (),
    )


def _cast_kernel(shape: tuple[int, ...], dtypes: tuple[str, str]) -> Kernel:
    extents = tuple((extent, 0) for extent in shape)
    numel = 1.0
    for extent in shape:
        numel *= extent
    return Kernel(
        op="aten._to_copy.default", shapes=(extents, extents), dtypes=dtypes, flop=(0.0, 0.0), nbytes=(6 * numel, 0.0)
    )


def with_zipf_embedding_lookups(workload: Workload, skew: float) -> Workload:
    """Return the workload with Zipf-distributed embedding lookups: P(row i) is proportional to i^-skew."""

    def skewed(kernel: Kernel) -> Kernel:
        return kernel if kernel.lookup is None else replace(kernel, lookup=replace(kernel.lookup, skew=skew))

    return replace(workload, layers=tuple(_map_kernels(layer, skewed) for layer in workload.layers))


@dataclass(frozen=True)
class RecomputeSegment:
    """Consecutive layers that save only their input, and are recomputed together before their backward.

    Attributes:
        layers: Their indices in the workload.
        skipped: Those that do not run again, because their output is saved or backward does not need it.
        saved_output_bytes: Bytes per sample that are saved besides the input.
    """

    layers: range
    skipped: frozenset[int] = frozenset()
    saved_output_bytes: float = 0.0


def with_activation_checkpointing(workload: Workload, mode: str) -> Workload:
    """Return the workload with activation checkpointing applied.

    A block is the outermost numbered module ("block3", "layer1.0"). It saves only its input and recomputes its entire
    forward pass before its backward, so the cost is assigned to its last layer. PyTorch's early stop, which skips
    operators after the last needed tensor, is not modelled.

    Recomputation adds the blocks' forward FLOPs, traffic and kernels. It counts in `recomputed_flop` but not in
    `model_flop`. Backward holds all saved inputs plus the activations of the largest block.

    Args:
        workload: Workload whose layers are named after modules.
        mode: "none", "blocks", "all" (also layers outside blocks, except the loss), or block indices such as "0-11+20".

    Raises:
        UnknownNameError: If `mode` is invalid.
        ConfigurationError: If the model has no blocks or an index is out of range.
    """
    if not is_checkpointing_mode(mode):
        raise UnknownNameError("checkpointing mode", mode, [*CHECKPOINTING_MODES, "0-11+20"])
    if mode == "none":
        return workload
    segments = _find_recompute_segments(workload.layers, everything=mode == "all")
    if mode not in CHECKPOINTING_MODES:
        segments = _select_recompute_segments(segments, mode, workload.name)
    if not any(_enclosing_block_name(workload.layers[segment[0]].name) for segment in segments):
        raise ConfigurationError(
            f"{workload.name} has no blocks to checkpoint: "
            "expected numbered submodules, like layers.0, that contain several layers"
        )
    layers = checkpointed_layers(workload, [RecomputeSegment(segment) for segment in segments])
    return replace(workload, layers=layers, memory=step_memory_from_layers(workload, layers), retrace=None)


def checkpointed_layers(workload: Workload, segments: Sequence[RecomputeSegment]) -> tuple[Layer, ...]:
    """Return the layers with activation checkpointing of the given segments, which must be in forward order."""
    layers = list(workload.layers)
    done = 0
    freed = 0.0  # bytes per sample that the segments so far no longer hold
    for segment in segments:
        start = segment.layers.start
        stop = segment.layers.stop
        layers[done:stop] = [_lower_peak_memory_per_sample(layer, freed) for layer in layers[done:stop]]
        activations = sum(layer.activation for layer in layers[start:stop])
        layers[start:stop] = _with_recomputation(layers, segment)
        freed = freed + activations - layers[start].activation
        done = stop
    layers[done:] = [_lower_peak_memory_per_sample(layer, freed) for layer in layers[done:]]
    return tuple(layers)


def is_checkpointing_mode(text: str) -> bool:
    """Return whether `text` is in `CHECKPOINTING_MODES` or lists block indices, e.g. "0-11+20"."""
    return text in CHECKPOINTING_MODES or re.fullmatch(r"\d+(-\d+)?(\+\d+(-\d+)?)*", text) is not None


def _select_recompute_segments(segments: Sequence[range], mode: str, name: str) -> list[range]:
    indices: set[int] = set()
    for run in mode.split("+"):
        first, _, last = run.partition("-")
        indices.update(range(int(first), int(last or first) + 1))
    if max(indices, default=0) >= len(segments):
        raise ConfigurationError(f"activation_checkpoint={mode}: {name} has {len(segments)} block(s), counted from 0")
    return [segments[index] for index in sorted(indices)]


def _find_recompute_segments(layers: Sequence[Layer], everything: bool) -> list[range]:
    """Return the layer ranges for activation checkpointing: one per block and, with `everything`, those between
    blocks.
    """
    segments: list[range] = []
    start = 0
    for index in range(1, len(layers) + 1):
        if index < len(layers) and _recompute_segment_name(layers[index]) == _recompute_segment_name(layers[start]):
            continue
        if _recompute_segment_name(layers[start]) or (
            everything and _recompute_segment_name(layers[start]) is not None
        ):
            segments.append(range(start, index))
        start = index
    return segments


def _recompute_segment_name(layer: Layer) -> str | None:
    """Return the name of the model block containing a layer, "" if none does, or None outside the model (the loss)."""
    return _enclosing_block_name(layer.name) or ("" if _is_model_layer(layer) else None)


def _is_model_layer(layer: Layer) -> bool:
    return not layer.name.startswith("(") and layer.num_kernels > 0


def _enclosing_block_name(name: str) -> str:
    """Return the outermost numbered module that contains a layer, e.g. "block3" for "block3.norm1", or ""."""
    parts = name.partition("#")[0].split(".")
    end = next((index for index, part in enumerate(parts) if re.search(r"\d[a-z]?$", part)), len(parts))
    while end + 1 < len(parts) and parts[end + 1].isdigit():
        end += 1
    return ".".join(parts[: end + 1]) if end + 1 < len(parts) else ""


def _lower_peak_memory_per_sample(layer: Layer, per_sample: float) -> Layer:
    """Return the layer with its peak memory reduced by `per_sample` bytes per sample."""
    if not per_sample or not layer.forward_held:
        return layer
    forward, backward = (
        _adjust_peak_memory(peak, per_sample=-per_sample) for peak in (layer.forward_held, layer.backward_held)
    )
    return replace(layer, forward_held=forward, backward_held=backward)


def _with_recomputation(workload_layers: Sequence[Layer], segment: RecomputeSegment) -> list[Layer]:
    layers = [workload_layers[index] for index in segment.layers]
    rerun = [workload_layers[index] for index in segment.layers if index not in segment.skipped]
    before = accumulate((layer.activation for layer in layers), initial=0.0)
    changed = [
        replace(
            layer,
            activation=0.0,
            recomputed_activation=layer.activation,
            forward_held=_adjust_peak_memory(layer.forward_held, per_sample=-held),
        )
        for layer, held in zip(layers, before, strict=False)
    ]
    changed[0] = replace(changed[0], activation=input_bytes(layers[0]) + segment.saved_output_bytes)
    last = changed[-1]
    flop = sum(layer.forward_flop for layer in rerun)
    kernels = tuple(kernel for layer in rerun for kernel in layer.forward_kernels)
    known = all(layer.forward_kernels or not layer.num_kernels for layer in rerun)
    changed[-1] = replace(
        last,
        backward_flop=last.backward_flop + flop,
        backward_bytes=last.backward_bytes + sum(layer.forward_bytes for layer in rerun),
        backward_fixed_flop=last.backward_fixed_flop + sum(layer.forward_fixed_flop for layer in rerun),
        backward_fixed_bytes=last.backward_fixed_bytes + sum(layer.forward_fixed_bytes for layer in rerun),
        num_backward_kernels=last.num_backward_kernels + sum(layer.num_kernels for layer in rerun),
        backward_kernels=(*kernels, *last.backward_kernels) if known else (),
        recomputed_flop=last.recomputed_flop + flop,
        recomputed_layers=len(layers),
    )
    return changed


def input_bytes(layer: Layer) -> float:
    """Return a layer's input bytes per sample, from the first batch-dependent tensor of its kernels.

    If no kernels are known, return its saved activations, which for most layers are the input.
    """
    for kernel in layer.forward_kernels:
        for index in range(len(kernel.shapes)):
            slope = tensor_bytes(kernel, index)[1]
            if slope:
                return slope
    return layer.activation


def step_memory_from_layers(workload: Workload, layers: Sequence[Layer]) -> StepMemory | None:
    """Return the peak memory of each phase of a step, as the maximum over `layers`, which may be checkpointed."""
    if workload.memory is None:
        return None
    cast_bytes = workload.num_parameters * workload.compute_element_size if workload.casts_whole_model else 0
    freed_bytes = [0.0]  # the copies of weights that the checkpointed segments before each layer do not save
    for end, layer in enumerate(layers, 1):
        segment = layers[end - layer.recomputed_layers : end]
        freed_bytes.append(freed_bytes[-1] + sum(member.fixed_activation for member in segment))
    forward: list[LinearInBatchSize] = []
    backward_kept: list[LinearInBatchSize] = []
    backward_fresh: list[LinearInBatchSize] = []
    gradient_bytes = 0
    for layer, freed in zip(reversed(layers), reversed(freed_bytes[:-1]), strict=True):
        cached = min(freed, 2 * workload.num_parameters)  # autocast keeps those of trained weights until forward ends
        forward += _adjust_peak_memory(layer.forward_held, fixed=cast_bytes - freed + cached)
        backward_kept += _adjust_peak_memory(layer.backward_held, fixed=cast_bytes - freed)
        # A layer of stacked experts finishes the gradient of its second weight before it reaches its peak.
        finished = gradient_bytes + workload.element_size * sum(
            p.numel for p in layer.parameters[1:] if len(p.shape) == 3
        )
        backward_fresh += _adjust_peak_memory(layer.backward_held, fixed=cast_bytes - freed + finished)
        gradient_bytes += workload.element_size * sum(parameter.numel for parameter in layer.parameters)
    return replace(
        workload.memory,
        forward=upper_envelope(forward),
        backward_kept=upper_envelope(backward_kept),
        backward_fresh=upper_envelope(backward_fresh),
    )


def upper_envelope(lines: Sequence[LinearInBatchSize]) -> PeakMemory:
    """Keep those linear fits of memory against batch size that are the maximum at some batch size, by slope."""
    envelope: list[LinearInBatchSize] = []
    samples = 1.0
    while lines:
        envelope.append(max(lines, key=lambda line: (line[0] + samples * line[1], line[1])))
        fixed, slope = envelope[-1]
        lines = [line for line in lines if line[1] > slope]
        # Advance to the first intersection with a steeper line.
        samples = min(((fixed - line[0]) / (line[1] - slope) for line in lines), default=samples)
    return tuple(envelope)


def with_peak_envelopes(layer: Layer) -> Layer:
    """Return the layer with only those terms of its peak memory that are the largest at some batch size."""
    return replace(
        layer, forward_held=upper_envelope(layer.forward_held), backward_held=upper_envelope(layer.backward_held)
    )


def tensor_bytes(kernel: Kernel, index: int) -> LinearInBatchSize:
    """Return the size of a kernel's `index`-th tensor as `(fixed bytes, bytes per sample in the batch)`."""
    fixed = 1
    both = 1
    for start, slope in kernel.shapes[index]:
        fixed = fixed * start
        both = both * (start + slope)
    size = ELEMENT_SIZES.get(kernel.dtypes[index], 1)
    return float(size * fixed), float(size * (both - fixed))


def _sum_fixed_and_per_sample(lines: Iterable[LinearInBatchSize]) -> LinearInBatchSize:
    pairs = list(lines)
    return sum(pair[0] for pair in pairs), sum(pair[1] for pair in pairs)


def _scale_fixed_and_per_sample(line: LinearInBatchSize, factor: float) -> LinearInBatchSize:
    return line[0] * factor, line[1] * factor


def _adjust_peak_memory(
    peak: PeakMemory, *, factor: float = 1.0, fixed: float = 0.0, per_sample: float = 0.0
) -> PeakMemory:
    """Scale a peak-memory estimate by `factor`, then add `fixed` bytes and `per_sample` bytes per sample."""
    return tuple((intercept * factor + fixed, max(slope * factor + per_sample, 0.0)) for intercept, slope in peak)
