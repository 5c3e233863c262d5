"""`SplitWorker`: trains a task whose linear maps are split over workers by PyTorch's `parallelize_module`.

    forward     a pair of maps, split: the workers' parts of what comes out are summed
    backward    the parts of the gradient of what went in are summed
    afterwards  gradients are summed over copies of the model, if there are several
    update      the task's optimizer, on this worker's parts

With sequence parallelism what is between the pairs is a `DTensor` shared out by positions: it is gathered before a
pair, and of the sum that comes out each worker gets its positions; backward likewise.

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
from geartrain.common.torch_compat import arrived
from geartrain.distributed.parallel.apply.dtensor_state import PartOptimizer, local, whole_model
from geartrain.distributed.parallel.apply.grad_sync import GradientCopies, tensor_mesh
from geartrain.models.tracing.tracer import task_splits_and_blocks
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.capture.sp_analysis import handed_on, hidden_of
from geartrain.perf.workload.spec import SequenceBlock, Split
from geartrain.perf.workload.split import shared_blocks, usable
from geartrain.training.core.backward import gradients_of, on_device
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_equal
from geartrain.training.core.worker import Batches, StepResult, Task, Worker


class SplitWorker(Worker):
    """One worker; its model is split while it is trained, and whole for an evaluation and at the end.

    Args:
        ctx, task: as in `Strategy.bind`.
        size: workers that share one copy of the model.
        sequence: they share out the positions of a sample, too; StrategyError where they cannot.
        passes: of a step, whose gradients are added up.
    """

    def __init__(self, ctx: Context, task: Task, size: int, sequence: bool = False, passes: int = 1) -> None:
        self._ctx, self._task, self._passes = ctx, task, passes
        self._model = task.model(ctx.seed).to(ctx.device)
        check_equal(self._model, ctx)
        mesh = tensor_mesh(ctx, size)
        with uncharged():
            splits, found = task_splits_and_blocks(task, self._model)
            blocks = shared_blocks(task.name, found, splits, size) if sequence else ()
            split_maps(self._model, usable(splits, size), mesh["tensor"], blocks)
        self.model = self._model
        self._optimizer = PartOptimizer(task, self._model)
        self._copies = GradientCopies(mesh)
        self._flag = torch.zeros(1, device=ctx.device)

    @property
    def nonfinite_flag(self) -> Tensor:
        return self._flag

    def step(self, batches: Batches) -> StepResult:
        batch = on_device(batches.take(), self._ctx.device)
        self.model = self._model
        self._optimizer.clear()
        loss = gradients_of(self._task, self._model, batch, self._passes)
        self._flag.copy_(loss - loss)  # 0, or NaN where the loss is not finite
        self._optimizer.sum_gradients(self._copies, self._flag)
        self._optimizer.step()
        return StepResult(None if self._ctx.meta else loss.item(), batch.num_samples)

    def assemble(self) -> None:
        self.model = whole_model(self._ctx, self._task, self._model)

    def state_dict(self) -> dict[str, Any]:
        """The whole one, the same on all workers, so that another number of them can go on from it."""
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state)

    def close(self) -> None:
        self._optimizer.clear()


def split_maps(
    model: nn.Module, splits: Sequence[Split], mesh: DeviceMesh, blocks: Sequence[SequenceBlock] = ()
) -> None:
    """Split pairs of linear maps, and the positions of a sample in these blocks, in place."""
    frozen = [name for name, one in model.named_parameters(remove_duplicate=False) if not one.requires_grad]
    plan: dict[str, ParallelStyle] = {name: ColwiseParallel() for split in splits for name in split.columns}
    for split in splits:
        apart = any(block.holds(split.columns[0]) for block in blocks)
        rows = RowwiseParallel(output_layouts=_POSITIONS, use_local_output=False) if apart else RowwiseParallel()
        plan |= dict.fromkeys(split.rows, rows)
    parallelize_module(model, mesh, plan)
    for split in splits:
        shared = _Shared(mesh, len(split.columns))
        for name in split.columns:
            model.get_submodule(name).register_forward_pre_hook(shared, prepend=True)
        for name in split.rows:
            model.get_submodule(name).register_forward_hook(lambda module, inputs, output: _whole(output))
    for block in blocks:
        _share_positions(model, block, mesh)
    for name in frozen:  # new parameters are trained
        model.get_parameter(name).requires_grad_(False)


_POSITIONS = Shard(1)
"""Of (samples, positions, features)."""


def _share_positions(model: nn.Module, block: SequenceBlock, mesh: DeviceMesh) -> None:
    """Give each worker some positions of what a block works on, in place."""
    homes = dict[int, list[str]]()  # several where modules share a parameter
    for name, one in model.named_parameters(remove_duplicate=False):
        homes.setdefault(id(one), []).append(name)
    for name in block.parameters:
        parameter = model.get_parameter(name)
        if isinstance(parameter, DTensor):
            continue  # it was in a block before
        every = nn.Parameter(DTensor.from_local(local(parameter), mesh, (Replicate(),), run_check=False))
        for home in homes[id(parameter)]:
            path, _, last = home.rpartition(".")
            model.get_submodule(path).register_parameter(last, every)

    def share(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any] | None:
        whole = hidden_of(args, kwargs)
        if whole is None or isinstance(whole, DTensor):
            return None
        if whole.shape[1] % mesh.size():
            raise StrategyError(
                f"sequence_parallel=true: {mesh.size()} workers cannot share {whole.shape[1]} positions evenly; "
                f"pad the samples "
                "to a multiple of that, or use sequence_parallel=false"
            )
        mine = DTensor.from_local(_whole(whole), mesh, (Replicate(),), run_check=False).redistribute(
            placements=(_POSITIONS,)
        )
        return tuple(mine if one is whole else one for one in args), {
            key: mine if one is whole else one for key, one in kwargs.items()
        }

    def gather(module: nn.Module, args: Any, output: Any) -> Any:
        whole = _whole(handed_on(output).redistribute(placements=(Replicate(),)).to_local())
        return (whole, *output[1:]) if isinstance(output, tuple) else whole

    module = model.get_submodule(block.module)
    module.register_forward_pre_hook(share, with_kwargs=True, prepend=True)
    if block.whole:
        module.register_forward_hook(gather)


class _Arrived(torch.autograd.Function):
    """The same tensor, and the same gradient, once sums of them have ended: others may be about to send them on."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        return arrived(tensor)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return arrived(gradient)


def _whole(tensor: Tensor) -> Tensor:
    found: Tensor = _Arrived.apply(tensor)  # type: ignore[no-untyped-call]
    return found


class _Shared:
    """Gives maps that take the same tensor the same `DTensor`, so that its gradient is summed once."""

    def __init__(self, mesh: DeviceMesh, count: int) -> None:
        self._mesh, self._count, self._left = mesh, count, 0
        self._taken: tuple[Tensor, DTensor] | None = None

    def __call__(self, module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        given = inputs[0]
        if self._taken is None or self._taken[0] is not given:
            self._taken = given, self._replicated(given)
            self._left = self._count
        found = self._taken[1]
        self._left -= 1
        if not self._left:
            self._taken = None
        return (found, *inputs[1:])

    def _replicated(self, given: Tensor) -> DTensor:
        if isinstance(given, DTensor):  # of which each worker has some positions
            return given.redistribute(placements=(Replicate(),))
        return DTensor.from_local(_whole(given), self._mesh, (Replicate(),), run_check=False)
