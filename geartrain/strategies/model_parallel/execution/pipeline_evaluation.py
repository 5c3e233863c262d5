"""Evaluates a pipeline in place: each stage runs its own blocks, and only activations move.

As in training, every stage runs the task's code on a model whose other blocks are skipped. That code may call the model
several times for one batch, say for the metrics and for the loss, and the last stage then uses the activations again.
So it works only if all those passes compute the same. A probe decides that, and a metric that generates text fails it.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.progress import note_progress
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.core.model.analysis.block_tracer import ActivationRef, intercept_blocks
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import BatchMetrics, Task, sample_eval_batches
from geartrain.core.task.lazy_storage import ParameterReplacer
from geartrain.core.task.rng import fork_rng
from geartrain.strategies.model_parallel.execution.pipeline_stages import StagePartition, make_placeholder_tensor

logger = logging.getLogger(__name__)

_PROBE_SAMPLES = 2
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


@dataclass(frozen=True)
class PipelineRanks:
    """Where the chunks of a pipeline are.

    Attributes:
        ranks_by_chunk: The group ranks that hold each chunk. They take turns with the batches.
    """

    partition: StagePartition
    ranks_by_chunk: Sequence[Sequence[int]]


@dataclass
class _Handover:
    """What a chunk passes on to the next.

    Attributes:
        outputs: The dtype and shape of each tensor that each block call so far has returned.
    """

    outputs: list[list[tuple[str, list[int]]]] = field(default_factory=list)
    activations: dict[ActivationRef, Tensor] = field(default_factory=dict)


class _EndOfChunk(BaseException):
    """Not an `Exception`, which user code might catch."""


class _ChunkEvaluation:
    """Runs the blocks of one chunk on one batch."""

    def __init__(self, partition: StagePartition, chunk: int, received: _Handover, device: torch.device) -> None:
        self._partition = partition
        self._start = partition.starts[chunk]
        self._stop = partition.starts[chunk + 1]
        self._needed = partition.inputs[chunk + 1]
        self._received = received
        self._device = device
        self._num_calls = 0
        self._inputs_of_first_pass: dict[int, list[str]] = {}
        self._handover = _Handover(list(received.outputs), dict(received.activations))

    def run(self, task: Task, model: nn.Module, batch: Batch, seed: int) -> _Handover | BatchMetrics:
        """Return what the next chunk needs, or in the last one the metrics."""
        try:
            with intercept_blocks(model, self._partition.blocks, self._call_block), fork_rng(seed):
                metrics = task.evaluate_batch(model, batch.to(self._device).map(torch.clone))
        except _EndOfChunk:
            return _Handover(self._handover.outputs, {key: self._handover.activations[key] for key in self._needed})
        if self._stop != len(self._partition.calls) or self._num_calls % self._stop:
            raise ValueError("the evaluation does not run whole forward passes")
        return metrics

    def _call_block(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        position = self._num_calls % len(self._partition.calls)
        self._num_calls += 1
        call = self._partition.check_block_call_order(position, name)
        if position == self._stop:
            raise _EndOfChunk
        if position < self._start and call.dependencies:
            inputs = [tensor_checksum(tensor) for tensor in tensors_in((args, kwargs))]
            if self._inputs_of_first_pass.setdefault(position, inputs) != inputs:
                raise ValueError("the evaluation runs the model on different inputs")
            return self._skipped_output(position)
        output = run(*args, **kwargs)
        tensors = list(tensors_in(output))
        if position == len(self._handover.outputs):
            self._handover.outputs.append([(str(tensor.dtype), list(tensor.shape)) for tensor in tensors])
        for index, tensor in enumerate(tensors):
            if ActivationRef(position, index) in self._needed:  # cloned, since later code may modify it in place
                activation = tensor.clone(memory_format=torch.contiguous_format)
                self._handover.activations[ActivationRef(position, index)] = activation
        return output

    def _skipped_output(self, position: int) -> Any:
        tensors = []
        for index, (dtype, shape) in enumerate(self._received.outputs[position]):
            activation = self._received.activations.get(ActivationRef(position, index))
            if activation is None:
                like = torch.empty(shape, dtype=_DTYPES[dtype], device="meta")
                activation = make_placeholder_tensor(like, self._device)
            tensors.append(activation.clone(memory_format=torch.contiguous_format))
        remaining = iter(tensors)
        return map_tensors(self._partition.calls[position].output, lambda _: next(remaining))


@contextmanager
def only_parameters(model: nn.Module, values: Mapping[str, Tensor], device: torch.device) -> Iterator[None]:
    """Give `model` these parameters inside the block, and placeholders for all others."""
    parameters = ParameterReplacer(model)
    originals = dict(model.named_parameters())
    for name, original in originals.items():
        parameters[name] = values[name] if name in values else make_placeholder_tensor(original, device)
    try:
        yield
    finally:
        for name, original in originals.items():
            parameters[name] = original


def measure_activations(task: Task, model: nn.Module, partition: StagePartition, device: torch.device) -> int | None:
    """Return the bytes that the stages would send for one sample, or None if they cannot evaluate `task` in place.

    Args:
        model: The unsplit model with any weights, in eval mode.
    """
    try:
        (batch,) = sample_eval_batches(task, _PROBE_SAMPLES, _PROBE_SAMPLES)
        expected = _evaluate_unsplit(task, model, partition, batch.to(device).map(torch.clone))
        parameters = dict(model.named_parameters())
        result: _Handover | BatchMetrics = _Handover()
        num_bytes = 0
        for chunk in range(partition.num_chunks):
            assert isinstance(result, _Handover), "only the last chunk returns metrics"
            num_bytes += sum(activation.nbytes for activation in result.activations.values())
            held = {name: value for name, value in parameters.items() if chunk in partition.chunks_of[name]}
            with only_parameters(model, held, device):
                result = _ChunkEvaluation(partition, chunk, result, device).run(task, model, batch, seed=0)
        assert not isinstance(result, _Handover), "the last chunk returns metrics"
        torch.testing.assert_close(dict(result), dict(expected), rtol=1e-4, atol=1e-6)
    except Exception as error:  # if the task itself is at fault, its evaluation with gathered weights says so
        logger.info("The pipeline gathers weights to evaluate, since its stages cannot: %s", error)
        return None
    return math.ceil(num_bytes / _PROBE_SAMPLES)


def _evaluate_unsplit(task: Task, model: nn.Module, partition: StagePartition, batch: Batch) -> BatchMetrics:
    """Return the metrics. Raises `ValueError` if two forward passes would send different activations."""
    sent = {activation for inputs in partition.inputs for activation in inputs}
    first_pass: dict[ActivationRef, Tensor] = {}
    num_calls = 0

    def compare(name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        nonlocal num_calls
        position = num_calls % len(partition.calls)
        num_calls += 1
        output = run(*args, **kwargs)
        for index, tensor in enumerate(tensors_in(output)):
            key = ActivationRef(position, index)
            if key in sent and not torch.equal(first_pass.setdefault(key, tensor.clone()), tensor):
                raise ValueError("the evaluation runs the model on different inputs")
        return output

    with intercept_blocks(model, partition.blocks, compare), fork_rng(0):
        return task.evaluate_batch(model, batch)


def evaluate_own_chunks(
    task: Task, model: nn.Module, pipeline: PipelineRanks, group: dist.ProcessGroup, device: torch.device
) -> list[tuple[int, BatchMetrics | None]]:
    """Run this rank's chunks on the evaluation batches, which the replicas of the pipeline divide among them.

    Returns:
        On the last stage, the index and the metrics of each of its batches. They are None if any stage has failed.
    """
    results: list[tuple[int, BatchMetrics | None]] = []
    partition = pipeline.partition
    for index, batch in enumerate(task.eval_batches()):
        note_progress()
        route = [ranks[index % len(ranks)] for ranks in pipeline.ranks_by_chunk]
        handover: _Handover | None = _Handover()
        for chunk, rank in enumerate(route):
            if rank != group.rank():
                continue
            if chunk > 0 and route[chunk - 1] != rank:
                handover = _receive(partition.inputs[chunk], route[chunk - 1], group, device)
            result: Any = None
            if handover is not None:
                try:
                    result = _ChunkEvaluation(partition, chunk, handover, device).run(task, model, batch, seed=index)
                except Exception as error:  # the next stage waits, and must hear of it
                    logger.info("Batch %d cannot be evaluated in place: %s", index, error)
            if chunk + 1 == len(route):
                results.append((index, result))
                continue
            handover = result
            if route[chunk + 1] != rank:
                _send(handover, route[chunk + 1], group, device)
    return results


def _send(handover: _Handover | None, destination: int, group: dist.ProcessGroup, device: torch.device) -> None:
    header = json.dumps(None if handover is None else handover.outputs).encode()
    tensors = [torch.tensor([len(header)], device=device), torch.tensor(list(header), dtype=torch.uint8, device=device)]
    if handover is not None:
        tensors += handover.activations.values()
    for tensor in tensors:
        dist.send(tensor, group=group, group_dst=destination)


def _receive(
    keys: Sequence[ActivationRef], source: int, group: dist.ProcessGroup, device: torch.device
) -> _Handover | None:
    def receive(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        tensor = torch.empty(shape, dtype=dtype, device=device)
        dist.recv(tensor, group=group, group_src=source)
        return tensor

    length = int(receive([1], torch.int64))
    outputs = json.loads(bytes(receive([length], torch.uint8).tolist()))
    if outputs is None:
        return None
    handover = _Handover(outputs)
    for key in keys:
        dtype, shape = outputs[key.position][key.output]
        handover.activations[key] = receive(shape, _DTYPES[dtype])
    return handover
