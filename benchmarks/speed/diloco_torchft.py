"""Losses and step times of `diloco` against torchft's DiLoCo, on two gloo processes."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.common.results import Outputs
from benchmarks.speed.strategies import PERIOD, WideMLP, compare_with_references
from geartrain.core.strategy_api import Worker
from geartrain.core.task.batch import Batch


class AveragingWork:
    """The part of `dist.Work` that torchft's DiLoCo uses. Waiting turns the all-reduced sum into a mean."""

    def __init__(self, tensor: Tensor, group: dist.ProcessGroup) -> None:
        self._tensor = tensor
        self._group_size = group.size()
        self._work = dist.all_reduce(tensor, group=group, async_op=True)
        self._future: torch.futures.Future[list[Tensor]] = torch.futures.Future()

    def get_future(self) -> torch.futures.Future[list[Tensor]]:
        return self._future

    def wait(self) -> bool:
        self._work.wait()
        self._future.set_result([self._tensor.div_(self._group_size)])
        return True


class FailureFreeManager:
    """Replaces torchft's manager, which needs a coordination server, for a run in which no worker fails."""

    _use_async_quorum = False

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._step = 0

    def allreduce(self, tensor: Tensor, should_quantize: bool = False) -> AveragingWork:
        return AveragingWork(tensor, self._group)

    def should_commit(self) -> bool:
        self._step += 1
        return True

    def current_step(self) -> int:
        return self._step

    def _ignore(self, *args: object) -> None:
        return

    start_quorum = allow_state_dict_read = disallow_state_dict_read = register_state_dict_fn = _ignore


class TorchftDiLoCo:
    """A training loop with torchft's DiLoCo, with one fragment and one bucket."""

    label = "torchft's DiLoCo"

    def __init__(self, worker: Worker, group: dist.ProcessGroup, batch: Batch, seed: int) -> None:
        from torchft.local_sgd import DiLoCo

        self.task = WideMLP()
        self.batch = batch
        self.model = self.task.build_model(seed)
        self.optimizer = self.task.build_optimizer(self.model)
        outer_optimizer = torch.optim.SGD(self.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        options = {"pin_memory": False, "use_bucketization": True, "bucket_cap_mb": 64}
        DiLoCo(FailureFreeManager(group), [self.model], self.optimizer, outer_optimizer, PERIOD, **options).__enter__()

    def step(self) -> float:
        self.optimizer.zero_grad()
        loss = self.task.batch_loss(self.model, self.batch)
        loss.backward()
        self.optimizer.step()
        return loss.item()


def step_times(quick: bool) -> Outputs:
    yield from compare_with_references({f"diloco:period={PERIOD}": TorchftDiLoCo}, quick)
