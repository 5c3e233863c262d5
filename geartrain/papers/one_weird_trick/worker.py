"""The worker for a data-parallel backbone with a classifier head that is sharded over all ranks."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.comm.collectives.native import start_reduce_scatter
from geartrain.common.torch_compat import all_gather_single, run_backward
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.layout import MeshAxes, ParallelLayout
from geartrain.core.strategy_api import Batch, Context, Task
from geartrain.papers.one_weird_trick.forward import BackboneHeadForward
from geartrain.strategies.model_parallel.execution.worker import ParallelWorker
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import ModuleSplit, draw_seed
from geartrain.strategies.model_parallel.layer_sharding.planner import SplitPlan
from geartrain.strategies.model_parallel.layer_sharding.tensor_parallel import local_linear, shard_output_features

_WaitForTensor = Callable[[], Tensor]


@dataclass(frozen=True, kw_only=True)
class GatheredColumnParallelLinear(ModuleSplit):
    """Shards a linear layer by output features, evenly or not, and all-gathers its output."""

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        assert isinstance(module, nn.Linear)
        shard_output_features(module, group, allow_uneven=True)
        vars(module)["forward"] = partial(_column_parallel_linear_and_gather, module, group)


def _column_parallel_linear_and_gather(layer: nn.Linear, group: ModelParallelGroup, input: Tensor) -> Tensor:
    shard = local_linear(layer, input)
    # All-gather needs equal sizes. Only the last shards can be narrower, so all padding ends up on the right.
    shard_width = math.ceil(layer.out_features / group.size)
    padded = F.pad(shard, (0, shard_width - shard.shape[1]))
    gathered = group.all_gather_with_reduce_scatter_backward(padded, 1)
    return gathered[:, : layer.out_features].contiguous()


class ShardedHeadWorker(ParallelWorker):
    """Trains a data-parallel backbone and a tensor-parallel classifier head, which runs on one sub-batch at a time.

    Args:
        head_lr_scale: Learning rate multiplier for updates between sub-batches. None is 1 / their number.
    """

    def __init__(self, ctx: Context, task: Task, layout: ParallelLayout, head_lr_scale: float | None) -> None:
        assert layout.head is not None
        self._head = layout.head
        self._head_lr_scale = head_lr_scale
        super().__init__(ctx, task, layout, num_chunks=1)
        self._split_forward = BackboneHeadForward(task, self.model, self._head)
        # A group of their own lets these transfers overlap with the collectives inside the head.
        self._exchange_group = self._mesh.group(layout.axes, "head inputs")
        self._control_group = ctx.group(range(ctx.num_workers), gloo=True) if ctx.has_own_gpu else ctx.workers

    def _parallelize(self, unsynced: MeshAxes) -> None:
        axes = self._layout.axes
        splits = tuple(GatheredColumnParallelLinear(module=name, axes=axes) for name in self._head.layers)
        # Like an expert, a shard of the head has seen the samples of all ranks, so its gradient is not all-reduced.
        head_params = {name: axes for name, _ in self.model.named_parameters() if self._head.owns_parameter(name)}
        self._analysis.split_plan = SplitPlan(splits=splits, expert_params=head_params)
        super()._parallelize(unsynced)

    def _run_microbatches(self, microbatches: Sequence[Batch]) -> None:
        (batch,) = microbatches
        self._sharded.begin_microbatch(is_last=False)
        features = self._split_forward.run_backbone(batch)
        gradients = self._run_head_on_sub_batches(features, batch)
        self._sharded.begin_microbatch(is_last=True)
        if features.requires_grad:
            run_backward(features, torch.cat(gradients))

    def _run_head_on_sub_batches(self, features: Tensor, batch: Batch) -> list[Tensor]:
        """Run the classifier head forward and backward on each sub-batch, and return the gradients of `features`.

        While a round computes, the inputs of the next one and the gradients of the previous one are in transit.
        """
        rank = self._ctx.rank
        local_batches, seed = self._gather_batch_sizes_and_seed(batch)
        rounds = self._head.rank_batch_sizes_by_round(local_batches)  # samples by [round][rank]
        local_inputs = features.detach().split([samples[rank] for samples in rounds])
        head_lr_scale = self._head_lr_scale or 1 / len(rounds)

        wait_for_inputs = self._start_feature_all_gather(local_inputs[0], rounds[0], 0)
        wait_for_gradient: _WaitForTensor | None = None
        gradients: list[Tensor] = []
        first_sample = 0
        for index, samples in enumerate(rounds):
            inputs = wait_for_inputs().requires_grad_(features.requires_grad)
            if index + 1 < len(rounds):
                wait_for_inputs = self._start_feature_all_gather(local_inputs[index + 1], rounds[index + 1], index + 1)
            loss_weight = self._head_forward_backward(inputs, batch, first_sample, samples, seed + index)
            first_sample += samples[rank]
            if wait_for_gradient is not None:
                gradients.append(wait_for_gradient())
            if inputs.grad is not None:  # None if the backbone is frozen
                wait_for_gradient = self._start_feature_grad_reduction(inputs.grad, samples, index)
            if self._head.update_every_round:
                self._step_head_optimizer(loss_weight, head_lr_scale)
        if wait_for_gradient is not None:
            gradients.append(wait_for_gradient())
        return gradients

    def _gather_batch_sizes_and_seed(self, batch: Batch) -> tuple[list[int], int]:
        """Return every rank's batch size, and rank 0's seed, which gives all ranks the same dropout in the head."""
        local = torch.tensor([[batch.num_samples, draw_seed()]], device="cpu")
        gathered = local.new_empty(self._ctx.num_workers, 2)
        all_gather_single(gathered, local, group=self._control_group)
        sizes, seeds = gathered.T.tolist()
        return sizes, seeds[0]

    def _head_forward_backward(
        self, inputs: Tensor, batch: Batch, first_sample: int, samples: Sequence[int], seed: int
    ) -> float:
        """Backpropagate the loss of this rank's samples in one classifier sub-batch, and return its weight."""
        rank = self._ctx.rank
        if samples[rank] == 0:
            # A dummy loss of weight zero makes this rank join the collectives of both passes.
            dummy_loss = self._split_forward.run_head(inputs, batch.slice(0, 1), 0, seed)
            weighted_backward(dummy_loss.mean, 0.0)
            return 0.0
        own_samples = batch.slice(first_sample, first_sample + samples[rank])
        first_row = sum(samples[:rank])
        loss = self._split_forward.run_head(inputs, own_samples, first_row, seed)
        self._losses.append(loss.detach())
        weighted_backward(loss.mean, loss.weight * self._optimizer.loss_scale)
        return float(loss.weight)

    def _start_feature_all_gather(self, local: Tensor, samples: Sequence[int], round_index: int) -> _WaitForTensor:
        """Start sending `samples[r]` rows from each rank r to all ranks. The result has them in rank order."""
        padded = _pad_rows(local, max(samples))
        if self._head.exchange == "broadcast":  # round r has only the samples of rank r
            work = dist.broadcast(padded, group=self._exchange_group, group_src=round_index, async_op=True)
            return partial(_wait_and_concatenate, work, [padded])
        gathered = padded.new_empty(len(samples), *padded.shape)
        work = all_gather_single(gathered.flatten(0, 1), padded, group=self._exchange_group, async_op=True)
        unpadded = [gathered[rank, :count] for rank, count in enumerate(samples)]
        return partial(_wait_and_concatenate, work, unpadded)

    def _start_feature_grad_reduction(
        self, gradient: Tensor, samples: Sequence[int], round_index: int
    ) -> _WaitForTensor:
        """Start summing the ranks' partial gradients of the head's inputs. The result has this rank's rows."""
        if self._head.exchange == "broadcast":
            total = gradient.contiguous()
            work = dist.reduce(total, group=self._exchange_group, group_dst=round_index, async_op=True)
        else:
            padded = torch.cat([_pad_rows(rows, max(samples)) for rows in torch.split(gradient, list(samples))])
            total = gradient.new_empty(max(samples), gradient.shape[1])
            work = start_reduce_scatter(total, padded, self._exchange_group)
        return partial(_wait_and_concatenate, work, [total[: samples[self._ctx.rank]]])

    def _step_head_optimizer(self, loss_weight: float, lr_scale: float) -> None:
        """Step the optimizer on the sharded linear layers only, with the mean gradient of one sub-batch."""
        optimizer = self._optimizer
        round_weight = torch.tensor([loss_weight], dtype=torch.float64, device=self._ctx.device)
        dist.all_reduce(round_weight, group=self._ctx.workers)
        # The optimizer holds the whole model. Hiding the backbone's gradients makes it skip those parameters.
        deferred = {p: p.grad for name, p in self._sharded.parameters.items() if not self._head.owns_parameter(name)}
        for parameter in deferred:
            parameter.grad = None
        optimizer.normalize_gradients(round_weight.item())
        optimizer.clip()

        learning_rates = [(group, group["lr"]) for group in optimizer.optimizer.param_groups]
        for group, lr in learning_rates:
            group["lr"] = lr * lr_scale
        optimizer.update()
        optimizer.zero_grad()

        for group, lr in learning_rates:
            group["lr"] = lr
        for parameter, gradient in deferred.items():
            parameter.grad = gradient


def _pad_rows(matrix: Tensor, num_rows: int) -> Tensor:
    return F.pad(matrix, (0, 0, 0, num_rows - len(matrix))).contiguous()


def _wait_and_concatenate(work: dist.Work, received: list[Tensor]) -> Tensor:
    work.wait()
    return torch.cat(received)
