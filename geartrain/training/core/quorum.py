"""What a training loop sees of a quorum: a job of hosts that may die, freeze, leave and join.

Each host is a launch of its own, so its `Context` covers only its own workers. Hosts meet in nothing but the rounds of
the strategy; see `membership.py`. A loop runs like this:

    quorum.begin(host)
    while ...:
        ...take a step, during which `host.load_state_dict` may move the loop on to the job's step...
        if quorum.final_step is not None or quorum.has_left: break
    quorum.begin_finishing()
    ...finish the strategy...
    quorum.end()
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.training.core.local_shards import local_tensor
from geartrain.training.core.membership import Members, Membership, SharedState
from geartrain.training.task.fingerprint import fingerprint

_Measured = TypeVar("_Measured")


class QuorumHost(ABC):
    """One worker's training loop, as the quorum sees it.

    Attributes:
        model, optimizer: What the loop trains.
        job: What must be equal on all hosts besides the shapes of the model, by description.
        weight: Proportional to the samples that the host processes in a step.
        step: The number of steps that the job has completed. The loop counts it up, and the quorum may move it on.
        data: A checksum of the first batch, or "" while it is not known.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, job: Mapping[str, str], weight: float) -> None:
        self.model = model
        self.optimizer = optimizer
        self.job = dict(job)
        self.weight = weight
        self.step = 0
        self.data = ""

    def tensors(self) -> dict[str, Tensor]:
        """Return this worker's part of the final model: its parameters and its persistent buffers."""
        state = self.model.state_dict()
        return {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}

    def state_dict(self) -> dict[str, Any]:
        """Return what a host that joins needs besides the strategy's shared state, which has the trained weights."""
        trained = {name for name, p in self.model.named_parameters(remove_duplicate=False) if p.requires_grad}
        return {
            "step": self.step,
            "untrained": {name: tensor for name, tensor in self.tensors().items() if name not in trained},
            "options": optimizer_options(self.optimizer),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.step = state["step"]
        self.load_tensors(state["untrained"])
        for group, options in zip(self.optimizer.param_groups, state["options"], strict=True):
            for name, value in options.items():
                if isinstance(group.get(name), Tensor):  # a compiled step has captured it
                    group[name].copy_(value)
                else:
                    group[name] = value

    @torch.no_grad()
    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite some of the `tensors`."""
        tensors = self.tensors()
        for name, value in values.items():
            tensors[name].copy_(value)

    def note_first_batch(self, batch: Any) -> None:
        """Set `data`, unless the batch holds only objects that have no checksum."""
        checksums = fingerprint([batch])
        self.data = str(checksums) if any(checksums) else ""

    @abstractmethod
    def report_same_data(self, other: str) -> None:
        """Raise or warn, because the host at the address `other` has begun with the same batch."""


def optimizer_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the numeric options of each parameter group, which are those that a schedule can change."""

    def is_numeric(value: object) -> bool:
        values: Iterable[object] = value if isinstance(value, tuple) else [value]
        return all(isinstance(item, int | float | Tensor) and not isinstance(item, bool) for item in values)

    return [{name: value for name, value in group.items() if is_numeric(value)} for group in optimizer.param_groups]


class Quorum(ABC):
    """This host's place in the job. All its workers call the methods at the same points, except for `leave`.

    Attributes:
        seed: Equal on the workers of this host, and different on other hosts.
        has_left: Whether this host is no longer part of the job. Its rounds then have only its own workers, so that
            the loop gets to the end of its step, where it must save and stop.
        failure: Why it has left, unless it was told to.
        final_step: If other hosts have ended the job, the number of its steps. The loop should then finish.
        rounds_by_num_hosts: How many of the job's rounds this host has completed, by the number of hosts in them.
    """

    seed: int
    has_left = False
    failure: str | None = None
    final_step: int | None = None
    rounds_by_num_hosts: Counter[int]

    @abstractmethod
    def find_strategy_or_measure(self, measure: Callable[[Members], _Measured]) -> str | _Measured:
        """Return the strategy of the running job. If there is none, run `measure` on all hosts that start together.

        Call this before `membership`. If a host is lost, `measure` is called again without it.
        """

    @abstractmethod
    def membership(self, shared_state: SharedState, shard: int = 0) -> Membership:
        """Implement `Context.membership`. The members are the workers of all hosts that have the same `shard`."""

    @property
    @abstractmethod
    def has_membership(self) -> bool:
        """Whether the strategy has asked for one."""

    @abstractmethod
    def begin(self, host: QuorumHost) -> None:
        """Call before the first step, and again if the loop loads a checkpoint before it."""

    @abstractmethod
    def leave(self) -> None:
        """Give up the open round, and wait for other hosts no longer. Any thread or signal handler may call this."""

    @abstractmethod
    def begin_finishing(self) -> None:
        """Call after the last step, before the strategy's last round."""

    @abstractmethod
    def end(self) -> None:
        """End the job for all hosts, and give all the same model, with the mean of their buffers."""

    @abstractmethod
    def close(self) -> None:
        """Fall silent and release the connections, also after an error. Another training may then begin."""


def unsupported_strategy_error(strategy: object) -> StrategyError:
    """Return the error for a strategy whose exchanges do not go through `Context.membership`."""
    return StrategyError(
        "{} needs a fixed set of workers, so it cannot train with {}\n"
        "  use ddp, local_sgd or a preset such as diloco, without servers or sampling; to shard the model within "
        "each host, give one as in parallel:dp_shard=8,replicate=diloco",
        str(strategy),
        Option("lighthouse"),
    )
