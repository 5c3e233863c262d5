"""`WrittenCollectives`: what sharded training on shapes charges and sends, written down once and repeated by many."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.parallel.apply.fsdp_comm import FSDPCollectives
from geartrain.models.tasks.backward_recording import BackwardRecorder, RecordedBackward
from geartrain.perf.capture.accounting import charge_all, charged_to


class ReplayCollectives(Protocol):
    """See `FSDPCollectives`."""

    @property
    def size(self) -> int: ...

    @property
    def place(self) -> int: ...

    def gather(self, full: Tensor, shard: Tensor, *, exact: bool = False) -> dist.Work: ...

    def reduce(self, shard: Tensor, full: Tensor) -> None: ...

    def agree(self, flag: Tensor) -> None: ...

    def sum_maps(self, activations: Tensor) -> None: ...

    def wait(self) -> None: ...


Call = Callable[[FSDPCollectives, dict[int, dist.Work]], object]
"""Does the same with the collectives of another worker; gathers under way stand under the number of their call."""


@dataclass(frozen=True)
class Written:
    """A stretch of a worker's program: work, and the call that follows it.

    Attributes:
        walk: its stops are positions in `calls`.
    """

    walk: RecordedBackward
    calls: tuple[Call, ...]

    def repeat(self, collectives: FSDPCollectives) -> None:
        """The same, on the worker that has these collectives."""
        under_way: dict[int, dist.Work] = {}
        for works, position in self.walk.grad_events:
            if works.items:
                charge_all(works)
            self.calls[position](collectives, under_way)
        if self.walk.trailing_costs.items:
            charge_all(self.walk.trailing_costs)


class WrittenCollectives:
    """Stands for the collectives of a worker while its program is written down.

    Args:
        size, place: see `FSDPCollectives`.
    """

    def __init__(self, size: int, place: int) -> None:
        self.size, self.place = size, place
        self._tape, self._calls = BackwardRecorder(), list[Call]()

    def written(self, program: Callable[[], None]) -> Written:
        """What the program charges and calls; no simulated time passes."""
        self._tape, self._calls = BackwardRecorder(), []
        with charged_to(self._tape), self._tape:
            program()
        return Written(self._tape.finish(), tuple(self._calls))

    def _note(self, call: Call) -> int:
        self._tape.on_grad_ready(len(self._calls))
        self._calls.append(call)
        return len(self._calls) - 1

    def gather(self, full: Tensor, shard: Tensor, *, exact: bool = False) -> dist.Work:
        """See `FSDPCollectives`, also for the others."""
        number = len(self._calls)

        def begin(collectives: FSDPCollectives, under_way: dict[int, dist.Work]) -> None:
            under_way[number] = collectives.gather(full, shard, exact=exact)

        self._note(begin)
        return _WrittenWork(lambda: self._note(lambda _, under_way: under_way.pop(number).wait()))

    def reduce(self, shard: Tensor, full: Tensor) -> None:
        self._note(lambda collectives, _: collectives.reduce(shard, full))

    def agree(self, flag: Tensor) -> None:
        self._note(lambda collectives, _: collectives.agree(flag))

    def sum_maps(self, activations: Tensor) -> None:
        self._note(lambda collectives, _: collectives.sum_maps(activations))

    def wait(self) -> None:
        self._note(lambda collectives, _: collectives.wait())


class _WrittenWork(dist.Work):
    """A gather that somebody waits for."""

    def __init__(self, wait: Callable[[], object]) -> None:
        super().__init__()
        self._wait = wait

    def wait(self, timeout: Any = None) -> bool:
        self._wait()
        return True
