"""One rank's chunks of a task's unmodified model, split and verified by the same code as in the `pipeline` strategy."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.compute_accounting import untimed
from geartrain.common.tensor_trees import tensors_in
from geartrain.core.context import Context
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.core.model.analysis.block_tracer import intercept_blocks
from geartrain.core.model.side_effects import preserve_numeric_attributes, preserved_buffers
from geartrain.core.sync.initial_sync import check_same_digest
from geartrain.core.sync_batch_norm import SyncBatchNormMode, join_own_group
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.lazy_storage import ParameterReplacer, lazily_loaded_parameters
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.rng import fork_rng, peek_random_numbers
from geartrain.papers.shared.uneven_pipeline.stage_model import StageModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement
from geartrain.strategies.model_parallel.execution.model_analysis import ModelAnalysis, build_meta_model
from geartrain.strategies.model_parallel.execution.pipeline_evaluation import PipelineRanks
from geartrain.strategies.model_parallel.execution.pipeline_stages import (
    BlockShapeInference,
    PipelineChunkRunner,
    StagePartition,
    check_stage_output_shape,
    make_placeholder_tensor,
)


def evenly_replicated_layout(layout: PipelineChunkPlacement) -> ParallelLayout:
    """Return a regular pipeline layout with the same stages, each replicated as often as the most replicated one."""
    max_replicas = max(len(ranks) for ranks in layout.ranks)
    mesh = (("pp", len(layout.ranks)), ("dp_replicate", max_replicas))
    return ParallelLayout(mesh=mesh, default=BlockPlan(), split_points=layout.split_points)


class TaskStageModel(StageModel):
    """A pipeline stage that runs the task's loss function and skips the blocks of other stages.

    Only this stage's parameters are allocated. Create it on all workers together.

    Raises:
        StrategyError: If the model cannot be split as in `layout`, or the split would change its gradients.
    """

    def __init__(self, ctx: Context, task: Task, layout: PipelineChunkPlacement) -> None:
        self._ctx = ctx
        deferred = build_meta_model(task, ctx.seed, ctx.device)
        model = deferred.model
        self._analysis = ModelAnalysis(task, deferred, evenly_replicated_layout(layout), len(layout.ranks), ctx.device)
        if ctx.rank == 0:
            self._analysis.verify_stages()
        partition = self._analysis.partition
        if partition is None:  # a single stage
            partition = StagePartition(model, self._analysis.blocks, self._analysis.trace, ())
        # Activations are sliced and concatenated only between stages with different numbers of replicas.
        if len({len(ranks) for ranks in layout.ranks}) > 1:
            with lazily_loaded_parameters(model, deferred.loaders, ctx.device):
                self.can_rebatch = _are_samples_independent(task, model, partition, ctx.device)
        check_same_digest(f"{deferred.checksum} {self.can_rebatch}", ctx)
        self._shapes = BlockShapeInference(model, partition, ctx.device, task.compute_loss)
        super().__init__(task, model, partition.chunks_of, layout)
        self._load_local_parameters()
        self.pipeline_ranks = PipelineRanks(partition, layout.ranks) if partition.num_chunks > 1 else None
        self._runner = PipelineChunkRunner(partition, ctx.device)
        self._batch_norm_mode: AbstractContextManager[Any] = nullcontext()
        if task.sync_batch_norm:
            self._batch_norm_mode = SyncBatchNormMode(join_own_group(ctx, sorted(set(layout.ranks))))
        self._exit_stack = ExitStack()
        self._exit_stack.enter_context(self._runner.intercepting_blocks(model))

    def _load_local_parameters(self) -> None:
        parameters = ParameterReplacer(self.model)
        deferred = self._analysis.deferred
        for name, load in deferred.loaders.items():
            if self.holds_tensor(name):
                parameters[name] = load().detach().to(self._ctx.device, copy=True)
            else:
                parameters[name] = make_placeholder_tensor(parameters[name], self._ctx.device)
        deferred.free_recorded_init()

    def holds_tensor(self, name: str) -> bool:
        return self._ctx.rank in self.layout.ranks_running_chunks(self.chunks_of[name])

    def input_specs(self, chunk: int, batch: Batch) -> list[Tensor]:
        return self._shapes.chunk_input_meta_tensors(chunk, batch)

    def forward(self, chunk: int, batch: Batch, inputs: Sequence[Tensor], seed: int) -> list[Tensor] | BatchLoss:
        losses: list[BatchLoss] = []
        with untimed():
            batch_copy = batch.map(torch.clone)  # the loss function may write to a batch that is used again

        def compute_loss() -> Tensor:
            with self._batch_norm_mode:
                losses.append(self.task.compute_loss(self.model, batch_copy))
            return losses[0].mean

        outputs = self._runner.run(chunk, compute_loss, inputs, self._shapes.block_output_meta_tensors(batch), seed)
        if losses:  # earlier chunks stop before the loss function returns
            return losses[0]
        for output, expected in zip(outputs, self.input_specs(chunk + 1, batch), strict=True):
            check_stage_output_shape(output, expected)
        return outputs

    def named_state_tensors(self) -> list[tuple[str, Tensor]]:
        return self._analysis.named_state_tensors()

    def gather_tensor(self, name: str, tensor: Tensor) -> Tensor:
        """Return the value of one of `named_state_tensors` from the first rank that has it. All must call this."""
        ctx = self._ctx
        owner = self.layout.ranks_running_chunks(self.chunks_of[name])[0]
        if owner == ctx.rank:
            value = tensor.detach().contiguous()
        else:
            value = tensor.new_empty(tensor.shape)
        if ctx.num_workers > 1:
            dist.broadcast(value, group=ctx.workers, group_src=owner)
        return value

    def close(self) -> None:
        self._exit_stack.close()
        super().close()


def _are_samples_independent(
    task: Task, model: torch.nn.Module, partition: StagePartition, device: torch.device
) -> bool:
    """Return whether the activations sent between pipeline stages can be split by sample along dim 0.

    This fails for sequence-first tensors and for code that mixes samples. It also fails if code outside the blocks
    draws random numbers, such as diffusion noise, which all stages must then draw for the same samples.
    """
    batch = task.example_batch(2).to(device)
    if batch.split_fn is not None:  # it may pad each micro-batch differently
        return False
    with (
        ExitStack() as stack,
        preserve_numeric_attributes(model),
        preserved_buffers(model),
        fork_rng(0),
        torch.no_grad(),
    ):
        for module in model.modules():
            stack.callback(setattr, module, "training", module.training)
        for call in partition.calls:
            if call.dependencies:  # runs on one stage only, so its dropout and batch norm do not matter
                model.get_submodule(call.name).eval()
        expected_numbers = peek_random_numbers()
        try:
            whole = _boundary_activations(task, model, partition, batch)
            halves = [_boundary_activations(task, model, partition, half) for half in batch.split(2)]
            for activation, *parts in zip(whole, *halves, strict=True):
                if len(activation) != batch.num_samples or not _is_close(activation, torch.cat(parts)):
                    return False
        except Exception:  # the user's code may need larger batches, or training mode
            return False
        return peek_random_numbers() == expected_numbers


def _boundary_activations(task: Task, model: torch.nn.Module, partition: StagePartition, batch: Batch) -> list[Tensor]:
    """Run the unsplit model on `batch`, and return all activations that pipeline stages would send."""
    outputs: list[list[Tensor]] = []

    def record_output(name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        output = run(*args, **kwargs)
        outputs.append([tensor.clone() for tensor in tensors_in(output)])
        return output

    with intercept_blocks(model, partition.blocks, record_output):
        task.compute_loss(model, batch.map(torch.clone))
    activations = []
    for inputs in partition.inputs:
        activations += [outputs[position][index] for position, index in inputs]
    return activations


def _is_close(actual: Tensor, expected: Tensor) -> bool:
    tolerance = 1e-3 if actual.element_size() >= 4 else 2e-2
    if actual.shape != expected.shape:
        return False
    return bool(torch.dist(actual.double(), expected.double()) <= tolerance * expected.double().norm())
