"""Splits an unchanged model into pipeline chunks, each of which runs the user's loss function.

    earlier blocks    return placeholders, except for the activations received from the previous chunk
    own blocks        run normally
    the next block    ends the pass

Every chunk repeats the code between blocks, such as building masks, with the same random numbers. Placeholders are NaN,
so a chunk that wrongly depends on one cannot go unnoticed.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.cache import LRUCache
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.common.torch_compat.modules import split_input_and_weight_backward
from geartrain.core.model.analysis.block_tracer import (
    ActivationRef,
    BlockCall,
    ForwardTrace,
    intercept_blocks,
)
from geartrain.core.model.side_effects import preserve_numeric_attributes, preserved_buffers
from geartrain.core.task.batch import Batch
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.rng import fork_rng, seed_rng
from geartrain.strategies.model_parallel.layer_sharding.verification_model import copy_detached

_TOLERANCE = {torch.float64: 1e-6, torch.float32: 1e-3}
"""Allowed relative error between the pipelined and the unsplit model's loss and gradients. 0.05 for other dtypes."""


def _pipeline_split_error(reason: str) -> StrategyError:
    return StrategyError(
        f"the model cannot be split into pipeline stages: {reason}.\n  give other split_points, or use fsdp"
    )


class StagePartition:
    """The assignment of a model's layer calls, parameters and buffers to pipeline chunks.

    Attributes:
        blocks: Module names of all blocks.
        calls: The block calls of a forward pass.
        starts: Position of the first call of each chunk, followed by the number of calls.
        inputs: The activations that each chunk receives, followed by an empty list.
        chunks_of: The chunks that use each parameter or buffer, by name.

    Raises:
        StrategyError: If the model cannot be split at `split_points`.
    """

    def __init__(self, model: nn.Module, blocks: Sequence[str], trace: ForwardTrace, split_points: Sequence[str]):
        self.blocks = blocks
        self.calls = trace.calls
        self.num_chunks = len(split_points) + 1
        self.starts = self._find_chunk_starts(split_points)
        self.inputs = [trace.activations_crossing(start) for start in self.starts[:-1]]
        self.inputs.append([])

        users = self._chunks_using_tensors(model, trace)
        # A tensor that no chunk uses must still be saved by one.
        self.chunks_of = {name: sorted(chunks) or [0] for name, chunks in users.items()}
        for name in trace.changed_buffers:
            if len(users[name]) != 1:
                raise _pipeline_split_error(
                    f"the buffer {name} changes in training and does not belong to a single stage"
                )
        for point, activations in zip(split_points, self.inputs[1:-1], strict=True):
            self._check_activations_can_be_sent(point, activations)

    def _find_chunk_starts(self, split_points: Sequence[str]) -> list[int]:
        names = [call.name for call in self.calls]
        if set(split_points) <= set(names):
            starts = [0, *(names.index(point) for point in split_points), len(names)]
            if starts == sorted(set(starts)):
                return starts
        raise _pipeline_split_error(
            f"split_points={'+'.join(split_points)} must be, in order, among {', '.join(names[1:])}"
        )

    def _chunks_using_tensors(self, model: nn.Module, trace: ForwardTrace) -> dict[str, set[int]]:
        """Return, for each parameter and buffer, the chunks that read it or run a block that holds it."""
        names = {id(tensor): name for name, tensor in (*model.named_parameters(), *model.named_buffers())}
        chunks = {name: set[int]() for name in names.values()}
        for position, call in enumerate(self.calls):
            block = model.get_submodule(call.name)
            for tensor in (*block.parameters(), *block.buffers()):
                chunks[names[id(tensor)]].add(self.chunk_of_block_call(position))
        for position, dependency in trace.reads():
            if isinstance(dependency, str):
                chunks[dependency].add(self.chunk_of_block_call(position))
        return chunks

    def _check_activations_can_be_sent(self, split_point: str, activations: Sequence[ActivationRef]) -> None:
        if not activations:
            raise _pipeline_split_error(f"nothing that is computed before {split_point} is used after it")
        for activation in activations:
            if activation.is_internal:
                block = self.calls[activation.position].name
                raise _pipeline_split_error(
                    f"a later stage uses a tensor that {block} does not return, e.g. an auxiliary loss"
                )

    def chunk_of_block_call(self, position: int) -> int:
        """Return the chunk that runs the block call at `position`. The loss is in the last chunk."""
        return min(bisect_right(self.starts, position), self.num_chunks) - 1

    def check_block_call_order(self, position: int, name: str) -> BlockCall:
        """Return the traced call at `position`. Raise `StrategyError` if it is not a call of the block `name`."""
        if position >= len(self.calls) or self.calls[position].name != name:
            raise _pipeline_split_error(f"the order of its blocks varies between batches, at {name}")
        return self.calls[position]


class _StopChunkForward(BaseException):
    """Aborts forward at the end of a pipeline chunk. Not an `Exception`, which user code might catch."""


@dataclass
class _ChunkForwardState:
    """One forward pass of a chunk, which runs the block calls at the positions from `start` up to `stop`.

    Attributes:
        activations: Those that were received, and those of `required_activations` that have been computed.
        required_activations: What the next chunk receives.
    """

    start: int
    stop: int
    output_templates: Sequence[Any]
    activations: dict[ActivationRef, Tensor]
    required_activations: Sequence[ActivationRef]
    block_call_index: int = 0


def draw_seed() -> int:
    """Draw a seed from the global generator."""
    with untimed():
        return int(torch.randint(2**62, (), device="cpu"))


class PipelineChunkRunner:
    """Runs the forward pass of one pipeline chunk by calling the whole model and skipping other chunks' blocks.

    Attributes:
        recomputed: Blocks that ran outside a pass, because the model recomputed them in backward.
    """

    def __init__(self, partition: StagePartition, device: torch.device) -> None:
        self._partition = partition
        self._device = device
        self._pass: _ChunkForwardState | None = None
        self.recomputed = set[str]()

    @contextmanager
    def intercepting_blocks(self, model: nn.Module) -> Iterator[None]:
        """Intercept calls of the model's blocks within this context, so that only one pipeline chunk runs."""
        with intercept_blocks(model, self._partition.blocks, self._call_block):
            yield

    def run(
        self, chunk: int, loss: Callable[[], Tensor], received: Sequence[Tensor], templates: Sequence[Any], seed: int
    ) -> list[Tensor]:
        """Run one pipeline chunk forward and return the next chunk's inputs, or the loss for the last chunk.

        Args:
            loss: Runs the whole model on one micro-batch.
            received: The outputs of the previous chunk.
            templates: Return values of the earlier block calls, as meta tensors.
            seed: Seed of the micro-batch, the same for all chunks.
        """
        starts = self._partition.starts
        inputs = self._partition.inputs
        activations = dict(zip(inputs[chunk], received, strict=True))
        state = _ChunkForwardState(
            start=starts[chunk],
            stop=starts[chunk + 1],
            output_templates=templates,
            activations=activations,
            required_activations=inputs[chunk + 1],
        )
        self._pass = state
        try:
            with fork_rng(seed):
                value = loss()
            if state.block_call_index != starts[-1]:
                raise _pipeline_split_error("the number of blocks that it runs varies between batches")
            return [value]
        except _StopChunkForward:
            return [activations[key] for key in state.required_activations]
        finally:
            self._pass = None

    def _call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        # What follows a block must draw the same numbers whether the block ran or was skipped.
        seed = draw_seed()
        if self._pass is None:
            self.recomputed.add(name)
            output = run(*args, **kwargs)
        else:
            output = self._run_or_skip_block(self._pass, name, partial(run, *args, **kwargs))
        seed_rng(seed)
        return output

    def _run_or_skip_block(self, state: _ChunkForwardState, name: str, run: Callable[[], Any]) -> Any:
        position = state.block_call_index
        state.block_call_index += 1
        call = self._partition.check_block_call_order(position, name)
        if position == state.stop:
            raise _StopChunkForward
        # An earlier block that needs only the batch, such as a rotary embedding, runs again instead of being sent.
        if position < state.start and call.dependencies:
            return self._placeholder_output(state, position)
        output = run()
        for index, tensor in enumerate(tensors_in(output)):
            activation = ActivationRef(position, index)
            if activation in state.required_activations:  # cloned, since later code may modify it in place
                state.activations[activation] = tensor.clone(memory_format=torch.contiguous_format)
        return output

    def _placeholder_output(self, state: _ChunkForwardState, position: int) -> Any:
        indices = {id(meta): index for index, meta in enumerate(tensors_in(state.output_templates[position]))}

        def substitute(meta: Tensor) -> Tensor:
            received = state.activations.get(ActivationRef(position, indices[id(meta)]))
            if received is not None:
                return received.clone()  # the model may write to it, which autograd forbids for a leaf
            with untimed():
                return make_placeholder_tensor(meta, self._device).contiguous()

        return map_tensors(state.output_templates[position], substitute)


def make_placeholder_tensor(like: Tensor, device: torch.device, value: float = math.nan) -> Tensor:
    """Return a scalar expanded to the shape of `like`, to save memory. It holds `value`, or 0 for integer dtypes."""
    if not like.is_floating_point():
        value = 0
    return torch.full((), value, dtype=like.dtype, device=device).expand(like.shape)


def with_shapes(output: Any, shapes: Sequence[torch.Size]) -> Any:
    """Return a block's traced `output` with the given shapes for its meta tensors, in order."""
    remaining = iter(shapes)
    return map_tensors(output, lambda meta: meta.new_empty(next(remaining), requires_grad=meta.requires_grad))


def check_stage_output_shape(tensor: Tensor, expected: Tensor) -> None:
    """Raise `StrategyError` unless a pipeline stage's output has the shape and dtype that the next stage expects."""
    if (tensor.shape, tensor.dtype) != (expected.shape, expected.dtype):
        raise StrategyError(
            f"a pipeline stage returned {tuple(tensor.shape)} {tensor.dtype}, but the next one expects "
            f"{tuple(expected.shape)} {expected.dtype}.\n"
            "  the shapes of activations must follow from those of the batch's tensors; otherwise use fsdp"
        )


class BlockShapeInference:
    """Finds the output shapes of blocks for a new batch shape, on a copy of the model that holds no weights.

    Blocks that preserve shapes, such as transformer layers, are not run.

    Args:
        loss: Runs a model on a batch.
    """

    def __init__(
        self,
        model: nn.Module,
        partition: StagePartition,
        device: torch.device,
        loss: Callable[[nn.Module, Batch], object],
    ) -> None:
        zeros = {}
        for parameter in model.parameters():
            placeholder = make_placeholder_tensor(parameter, device, 0.0)
            zeros[id(parameter)] = nn.Parameter(placeholder, parameter.requires_grad)
        try:
            self._model = copy_detached(model, zeros)
        except (RuntimeError, TypeError) as error:
            raise _pipeline_split_error(f"it cannot be copied ({error})") from error
        for module in self._model.modules():
            if hasattr(module, "running_mean"):
                module.eval()  # synchronized batch norm would communicate
        self._partition = partition
        self._loss = loss
        self._cache: LRUCache[list[Any]] = LRUCache(256)

    def chunk_input_meta_tensors(self, chunk: int, batch: Batch) -> list[Tensor]:
        """Return the activations that a pipeline chunk receives for a micro-batch, as meta tensors."""
        outputs = self.block_output_meta_tensors(batch)
        return [list(tensors_in(outputs[position]))[index] for position, index in self._partition.inputs[chunk]]

    def block_output_meta_tensors(self, batch: Batch) -> list[Any]:
        """Return meta tensors shaped like the outputs of every block that runs before the last pipeline chunk."""
        return self._cache.get_or_compute(batch.shapes, lambda: self._infer_block_outputs(batch))

    def _infer_block_outputs(self, batch: Batch) -> list[Any]:
        templates = list[Any]()
        blocks = intercept_blocks(self._model, self._partition.blocks, partial(self._call_block, templates))
        with untimed(), fork_rng(0), torch.no_grad(), loss_group(None), blocks, suppress(_StopChunkForward):
            self._loss(self._model, batch.map(torch.clone))
        return templates

    def _call_block(self, templates: list[Any], name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        call = self._partition.check_block_call_order(len(templates), name)
        inputs = list(tensors_in((args, kwargs)))
        if len(templates) == self._partition.starts[-2]:  # the last chunk sends nothing
            raise _StopChunkForward
        if call.dependencies and call.preserves_shape:
            output = map_tensors(call.output, lambda meta: torch.zeros_like(inputs[0], dtype=meta.dtype))
        else:
            output = run(*args, **kwargs)
        templates.append(with_shapes(call.output, [tensor.shape for tensor in tensors_in(output)]))
        return output


def verify_partition(
    model: nn.Module,
    partition: StagePartition,
    loss: Callable[[], Tensor],
    device: torch.device,
    dtype: torch.dtype,
    *,
    zero_bubble: bool,
) -> None:
    """Raise `StrategyError` unless the pipeline chunks reproduce the loss and gradients of the unsplit model.

    Under `torch.no_grad`, only the loss is compared.

    Args:
        loss: Computes the loss of the batch that was traced.
        dtype: The lowest precision in which the model computes.
        zero_bubble: Whether to split backward as that schedule does. PyTorch then loses the gradients of weights that
            do not interact with a stage's differentiable inputs, as after a frozen stage.
    """
    runner = PipelineChunkRunner(partition, device)
    two_part_model = model if zero_bubble else None
    hint = " under zero_bubble (schedule=1f1b may work)" if zero_bubble else ""
    with preserve_numeric_attributes(model), runner.intercepting_blocks(model):
        with _gradient_fingerprints(model) as expected, fork_rng(0):
            expected["the loss"] = loss()
            if torch.is_grad_enabled():
                expected["the loss"].backward()
        with _gradient_fingerprints(model) as actual:
            try:
                actual["the loss"] = _run_all_chunks_locally(runner, partition, loss, two_part_model)
            except StrategyError:
                raise
            except Exception as error:
                raise _pipeline_split_error(f"a stage fails{hint} with {type(error).__name__}: {error}") from error
    norms = {name: float(value.detach().norm()) for name, value in expected.items()}
    scale = sum(norms.values())
    if not math.isfinite(scale):
        return  # training reports the non-finite loss
    tolerance = _TOLERANCE.get(dtype, 0.05)
    for name in expected | actual:
        if name in expected and name in actual:
            distance = float((actual[name] - expected[name]).detach().norm())
            # The second term allows for gradients that are zero up to rounding. A NaN fails the comparison.
            if distance <= tolerance * (norms[name] + 1e-4 * scale):
                continue
        raise _pipeline_split_error(f"{name} differs from that of the unsplit model{hint}")


@contextmanager
def _gradient_fingerprints(model: nn.Module) -> Iterator[dict[str, Tensor]]:
    """Replace each parameter gradient by a small fixed projection, to compare gradients without storing them."""
    sketches = dict[str, Tensor]()

    def record(name: str, parameter: Tensor) -> None:
        if parameter.grad is not None:
            rows = torch.atleast_2d(parameter.grad.to_dense()).flatten(1).double()
            sketch = rows @ torch.arange(rows.shape[1], dtype=rows.dtype, device=rows.device).cos()
            sketches[name] = sketches.get(name, 0) + sketch  # a tied weight gets a gradient in several chunks
            parameter.grad = None

    with ExitStack() as stack, preserved_buffers(model):
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                hook = partial(record, f"the gradient of {name}")
                stack.enter_context(parameter.register_post_accumulate_grad_hook(hook))
        yield sketches


def _run_all_chunks_locally(
    runner: PipelineChunkRunner, partition: StagePartition, loss: Callable[[], Tensor], two_part_model: nn.Module | None
) -> Tensor:
    """Run forward and backward through all pipeline chunks in this process, and return the loss.

    If `two_part_model` is given, input and weight gradients are computed separately, as in a zero-bubble schedule.
    """
    templates = [call.output for call in partition.calls]
    inputs = [list[Tensor]()]
    outputs = list[list[Tensor]]()
    for chunk in range(partition.num_chunks):
        outputs.append(runner.run(chunk, loss, inputs[-1], templates, seed=0))
        inputs.append([tensor.detach().requires_grad_(tensor.requires_grad) for tensor in outputs[-1]])
    inputs[-1][0].grad = torch.ones_like(inputs[-1][0])
    for chunk in reversed(range(partition.num_chunks)):
        runner.recomputed.clear()
        grads = []
        for tensor in inputs[chunk + 1]:
            if tensor.requires_grad:
                grads.append(torch.zeros_like(tensor) if tensor.grad is None else tensor.grad)
        roots = [tensor for tensor in outputs[chunk] if tensor.requires_grad]
        if roots and chunk and two_part_model is not None:
            split_input_and_weight_backward(two_part_model, roots, grads, inputs[chunk])
        elif roots:
            torch.autograd.backward(roots, grads)
        own = partition.calls[partition.starts[chunk] : partition.starts[chunk + 1]]
        foreign = runner.recomputed - {call.name for call in own}
        if foreign:
            raise _pipeline_split_error(f"an activation checkpoint around {min(foreign)} spans two stages")
    return outputs[-1][0].detach()
