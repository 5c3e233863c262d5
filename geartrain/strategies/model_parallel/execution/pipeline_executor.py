"""Runs a rank's model chunks with the schedules of `torch.distributed.pipelining`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining

from geartrain.core.layout import ParallelLayout
from geartrain.core.task.batch import Batch
from geartrain.strategies.model_parallel.execution.fsdp_sharding import ModelWithLoss
from geartrain.strategies.model_parallel.execution.pipeline_stages import (
    BlockShapeInference,
    PipelineChunkRunner,
    StagePartition,
    check_stage_output_shape,
    draw_seed,
)

_SCHEDULES: Mapping[str, Callable[..., Any]] = {
    "gpipe": pipelining.ScheduleGPipe,
    "1f1b": pipelining.Schedule1F1B,
    "interleaved": pipelining.ScheduleInterleaved1F1B,
    "zero_bubble": pipelining.ScheduleInterleavedZeroBubble,
}


class _PipelineChunkModule(nn.Module):
    """The module of one `PipelineStage`. It runs a chunk under the FSDP root, given the index of a micro-batch."""

    def __init__(self, root: nn.Module, run: Callable[[int, Sequence[Tensor]], tuple[Tensor, ...]]) -> None:
        super().__init__()
        self.root = root
        self._run = run

    def forward(self, *received: Tensor, index: Tensor) -> Any:
        return self.root(lambda *tensors: self._run(int(index), tensors), *received)


class PipelineExecutor:
    """Runs the forward and backward passes of one pipeline stage.

    The schedule only sees micro-batch indices and flat activations, padded to the largest micro-batch. Batches can
    therefore be any pytree, and micro-batches may differ in size.

    Args:
        group: The ranks of this pipeline, in stage order.
        loss: Returns the scalar to differentiate for a model and a micro-batch.
    """

    def __init__(
        self,
        root: ModelWithLoss,
        partition: StagePartition,
        shapes: BlockShapeInference,
        layout: ParallelLayout,
        group: dist.ProcessGroup,
        device: torch.device,
        loss: Callable[[nn.Module, Batch], Tensor],
    ) -> None:
        self._root = root
        self._partition = partition
        self._shapes = shapes
        self._layout = layout
        self._group = group
        self._device = device
        self._loss = loss
        self._runner = PipelineChunkRunner(partition, device)
        self._microbatches: Sequence[Batch] = ()
        self._buffer_sizes: list[list[int]] = []
        self._schedule: Any = None
        self._seed = 0

    def run(self, microbatches: Sequence[Batch]) -> None:
        """Run the pipeline schedule's forward and backward passes on `microbatches`, accumulating gradients."""
        self._microbatches = microbatches
        self._seed = draw_seed()
        sizes = [self._input_buffer_sizes(chunk) for chunk in range(self._partition.num_chunks)]
        if sizes != self._buffer_sizes:  # a schedule allocates its receive buffers once
            self._buffer_sizes = sizes
            self._schedule = self._build_schedule()
        for indices in torch.arange(len(microbatches)).chunk(self._layout.pipeline_rounds):
            self._run_schedule(indices)

    def _input_buffer_sizes(self, chunk: int) -> list[int]:
        """Return the number of elements of each input of a chunk, in the micro-batch for which it is largest."""
        distinct = {batch.shapes: batch for batch in self._microbatches}
        inputs_by_batch = [self._shapes.chunk_input_meta_tensors(chunk, batch) for batch in distinct.values()]
        sizes = []
        for variants in zip(*inputs_by_batch, strict=True):
            sizes.append(max(meta.numel() for meta in variants))
        return sizes

    def _run_schedule(self, indices: Tensor) -> None:
        # The schedule splits these along dim 0, so each micro-batch gets its own index. It requires an input for the
        # first stage and a target for the last, for which the indices serve too.
        args = [indices] if self._group.rank() == 0 else []
        with self._runner.intercepting_blocks(self._root.model):
            try:
                self._schedule.step(*args, index=indices, target=indices, return_outputs=False)
            except RuntimeError as error:  # PyTorch wraps errors of the forward pass
                raise (error.__cause__ or error) from None

    def _example_inputs(self, chunk: int) -> tuple[Tensor, ...]:
        """Return tensors shaped like what the schedule passes to a chunk. After the last chunk, that is the loss."""
        if chunk == 0:
            return (torch.zeros(1, dtype=torch.int64),)
        if chunk == self._partition.num_chunks:
            return (torch.zeros((), dtype=torch.float64, requires_grad=True),)
        metas = self._shapes.chunk_input_meta_tensors(chunk, self._microbatches[0])
        buffers = []
        for meta, size in zip(metas, self._buffer_sizes[chunk], strict=True):
            buffers.append(meta.new_empty(size, requires_grad=meta.requires_grad))
        return tuple(buffers)

    def _build_schedule(self) -> Any:
        layout = self._layout
        num_chunks = self._partition.num_chunks
        stages = []
        for chunk in range(self._group.rank(), num_chunks, layout.pp):
            stage = pipelining.PipelineStage(
                _PipelineChunkModule(self._root, partial(self._run_chunk_forward, chunk)),
                chunk,
                num_chunks,
                self._device,
                input_args=self._example_inputs(chunk),
                output_args=self._example_inputs(chunk + 1),
                group=self._group,
            )
            stages.append(stage)
        name = layout.schedule
        # With fewer micro-batches than stages, 1F1B reduces to GPipe, and PyTorch requires that schedule.
        if name == "1f1b" and layout.num_microbatches < layout.pp:
            name = "gpipe"
        takes_one_stage = name in ("gpipe", "1f1b")
        local_stages = stages[0] if takes_one_stage else stages
        return _SCHEDULES[name](
            local_stages,
            layout.microbatches_per_round,
            loss_fn=lambda outputs, _: outputs[0].clone(),  # the last chunk returns the loss itself
            scale_grads=False,  # each loss is already weighted by its share of the batch
        )

    def _run_chunk_forward(self, chunk: int, index: int, buffers: Sequence[Tensor]) -> tuple[Tensor, ...]:
        batch = self._microbatches[index]
        if self._partition.num_chunks > self._layout.pp:
            batch = batch.map(torch.clone)  # the loss function runs once per chunk, and may write to the batch
        metas = self._shapes.chunk_input_meta_tensors(chunk, batch)
        received = [flat[: meta.numel()].view(meta.shape) for flat, meta in zip(buffers, metas, strict=False)]
        loss = partial(self._loss, self._root.model, batch)
        templates = self._shapes.block_output_meta_tensors(batch)
        outputs = self._runner.run(chunk, loss, received, templates, self._seed + index)
        if chunk + 1 == self._partition.num_chunks:
            return (outputs[0].double(),)  # the dtype that `_example_inputs` has declared
        expected = self._shapes.chunk_input_meta_tensors(chunk + 1, batch)
        padded = []
        for output, meta, size in zip(outputs, expected, self._buffer_sizes[chunk + 1], strict=True):
            padded.append(_flatten_and_pad_activation(output, meta, size))
        return tuple(padded)


def _flatten_and_pad_activation(tensor: Tensor, expected: Tensor, size: int) -> Tensor:
    check_stage_output_shape(tensor, expected)
    return nn.functional.pad(tensor.reshape(-1), (0, size - tensor.numel()))
