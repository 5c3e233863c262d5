"""Tensor-parallel training with PyTorch's `parallelize_module`.

Each pair of column-wise and row-wise linear layers all-reduces its output in forward and its input gradient in
backward. Parameter gradients are then all-reduced over DP replicas, and each rank updates its shards.

With sequence parallelism, activations between pairs are DTensors sharded along the sequence. They are all-gathered
before a pair and reduce-scattered after it, and likewise in backward.

Source: Shoeybi et al.: Megatron-LM (2019, arXiv 1909.08053, section 3); Korthikanti et al. (2022, arXiv 2205.05198,
section 4.2.2).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, ParallelStyle, RowwiseParallel, parallelize_module

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import wait_for_async_tensor
from geartrain.distributed.parallel.apply.dtensor_state import LocalShardOptimizer, build_full_model, local_tensor
from geartrain.distributed.parallel.apply.grad_sync import ReplicaGradSync, make_tp_mesh
from geartrain.models.tracing.tracer import task_tp_analysis
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.capture.sp_analysis import input_hidden_states, output_hidden_states
from geartrain.perf.workload.spec import SequenceBlock, TPPair
from geartrain.perf.workload.tp_sharding import divisible_tp_pairs, sequence_parallel_blocks
from geartrain.training.core.backward import accumulate_gradients
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task


class TPWorker(Worker):
    """Worker that trains with tensor parallelism, unsharding for evaluation and at the end.

    Args:
        ctx, task: as in `Strategy.bind`.
        tp: Tensor-parallel degree.
        sequence_parallel: Whether to shard the sequence as well. Raises `StrategyError` if unsupported.
        num_microbatches: Gradient accumulation steps.
    """

    def __init__(
        self, ctx: Context, task: Task, tp: int, sequence_parallel: bool = False, num_microbatches: int = 1
    ) -> None:
        self._ctx, self._task, self._num_microbatches = ctx, task, num_microbatches
        self._model = task.build_model(ctx.seed).to(ctx.device)
        check_same_weights(self._model, ctx)
        mesh = make_tp_mesh(ctx, tp)
        with uncharged():
            pairs, candidates = task_tp_analysis(task, self._model)
            blocks = sequence_parallel_blocks(task.name, candidates, pairs, tp) if sequence_parallel else ()
            apply_tp(self._model, divisible_tp_pairs(pairs, tp), mesh["tensor"], blocks)
        self.model = self._model
        self._optimizer = LocalShardOptimizer(task, self._model)
        self._replica_sync = ReplicaGradSync(mesh)
        self._flag = torch.zeros(1, device=ctx.device)

    @property
    def nonfinite_flag(self) -> Tensor:
        return self._flag

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        self.model = self._model
        self._optimizer.zero_grad()
        loss = accumulate_gradients(self._task, self._model, batch, self._num_microbatches).mean
        self._flag.copy_(loss - loss)  # 0, or NaN where the loss is not finite
        self._optimizer.all_reduce_gradients(self._replica_sync, self._flag)
        self._optimizer.step()
        return StepResult(None if self._ctx.meta else loss.item(), batch.num_samples)

    def gather_full_model(self) -> None:
        self.model = build_full_model(self._ctx, self._task, self._model)

    def model_state_dict(self) -> dict[str, Any]:
        return dict(self.state_dict()["model"])

    def state_dict(self) -> dict[str, Any]:
        """Return the unsharded state on all ranks, so that training can resume with any worker count."""
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state)

    def close(self) -> None:
        self._optimizer.zero_grad()


def apply_tp(model: nn.Module, pairs: Sequence[TPPair], mesh: DeviceMesh, blocks: Sequence[SequenceBlock] = ()) -> None:
    """Apply tensor parallelism to `pairs` and sequence parallelism to `blocks`, in place."""
    frozen = [name for name, param in model.named_parameters(remove_duplicate=False) if not param.requires_grad]
    plan: dict[str, ParallelStyle] = {name: ColwiseParallel() for pair in pairs for name in pair.columns}
    for pair in pairs:
        sequence_sharded = any(block.contains(pair.columns[0]) for block in blocks)
        row_style = (
            RowwiseParallel(output_layouts=_SEQUENCE_SHARD, use_local_output=False)
            if sequence_sharded
            else RowwiseParallel()
        )
        plan |= dict.fromkeys(pair.rows, row_style)
    parallelize_module(model, mesh, plan)
    for pair in pairs:
        input_hook = _SharedInputHook(mesh, len(pair.columns))
        for name in pair.columns:
            model.get_submodule(name).register_forward_pre_hook(input_hook, prepend=True)
        for name in pair.rows:
            model.get_submodule(name).register_forward_hook(lambda module, inputs, output: _wait_for_collective(output))
    for block in blocks:
        _apply_sequence_parallel(model, block, mesh)
    for name in frozen:  # The replacement parameters require grad by default.
        model.get_parameter(name).requires_grad_(False)


_SEQUENCE_SHARD = Shard(1)
"""Placement that shards `(batch, seq_len, hidden_size)` activations along the sequence."""


def _apply_sequence_parallel(model: nn.Module, block: SequenceBlock, mesh: DeviceMesh) -> None:
    """Modify `model` in place so that the activations of `block` are sharded along the sequence."""
    names_by_id = dict[int, list[str]]()  # several where modules share a parameter
    for name, value in model.named_parameters(remove_duplicate=False):
        names_by_id.setdefault(id(value), []).append(name)
    for name in block.parameters:
        parameter = model.get_parameter(name)
        if isinstance(parameter, DTensor):
            continue  # it was in a block before
        replicated = nn.Parameter(DTensor.from_local(local_tensor(parameter), mesh, (Replicate(),), run_check=False))
        for alias in names_by_id[id(parameter)]:
            path, _, last = alias.rpartition(".")
            model.get_submodule(path).register_parameter(last, replicated)

    def shard_input(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any] | None:
        full = input_hidden_states(args, kwargs)
        if full is None or isinstance(full, DTensor):
            return None
        if full.shape[1] % mesh.size():
            raise StrategyError(
                f"sequence_parallel=true: {mesh.size()} workers cannot share {full.shape[1]} positions evenly; "
                f"pad the samples "
                "to a multiple of that, or use sequence_parallel=false"
            )
        sharded = DTensor.from_local(_wait_for_collective(full), mesh, (Replicate(),), run_check=False).redistribute(
            placements=(_SEQUENCE_SHARD,)
        )
        return tuple(sharded if value is full else value for value in args), {
            key: sharded if value is full else value for key, value in kwargs.items()
        }

    def gather_output(module: nn.Module, args: Any, output: Any) -> Any:
        full = _wait_for_collective(output_hidden_states(output).redistribute(placements=(Replicate(),)).to_local())
        return (full, *output[1:]) if isinstance(output, tuple) else full

    module = model.get_submodule(block.module)
    module.register_forward_pre_hook(shard_input, with_kwargs=True, prepend=True)
    if block.needs_full_output:
        module.register_forward_hook(gather_output)


class _WaitForCollective(torch.autograd.Function):
    """Identity that waits for pending collectives on a tensor and its gradient before they are sent on."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        return wait_for_async_tensor(tensor)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return wait_for_async_tensor(gradient)


def _wait_for_collective(tensor: Tensor) -> Tensor:
    result: Tensor = _WaitForCollective.apply(tensor)  # type: ignore[no-untyped-call]
    return result


class _SharedInputHook:
    """Gives layers with the same input the same DTensor, so that its gradient is all-reduced once."""

    def __init__(self, mesh: DeviceMesh, count: int) -> None:
        self._mesh, self._count, self._uses_left = mesh, count, 0
        self._cached: tuple[Tensor, DTensor] | None = None

    def __call__(self, module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        tensor = inputs[0]
        if self._cached is None or self._cached[0] is not tensor:
            self._cached = tensor, self._replicated(tensor)
            self._uses_left = self._count
        replicated = self._cached[1]
        self._uses_left -= 1
        if not self._uses_left:
            self._cached = None
        return (replicated, *inputs[1:])

    def _replicated(self, tensor: Tensor) -> DTensor:
        if isinstance(tensor, DTensor):  # sharded along the sequence
            return tensor.redistribute(placements=(Replicate(),))
        return DTensor.from_local(_wait_for_collective(tensor), self._mesh, (Replicate(),), run_check=False)
