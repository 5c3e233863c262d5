"""`Strategy`: a frozen value that says how ranks train together, and what it says of itself."""

from __future__ import annotations

from abc import ABC
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from geartrain.common.errors import StrategyError, TaskError
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Attachment, Loop
from geartrain.training.core.options import check_settings
from geartrain.training.core.strategy_format import render
from geartrain.training.core.task_worker import TaskWorker
from geartrain.training.core.worker import Service, Task, Worker


@dataclass(frozen=True, kw_only=True)
class Paper:
    """Where a method comes from.

    Attributes:
        title, authors, year: as printed.
        where: arXiv id or venue.
        part: section, equation or algorithm that the code follows.
    """

    title: str
    authors: str
    year: int
    where: str
    part: str = ""

    def __str__(self) -> str:
        return f"{self.authors}: {self.title} ({self.year}, {self.where}{', ' + self.part if self.part else ''})"


@dataclass(frozen=True, kw_only=True)
class Needs:
    """What a strategy asks of the engine, the task and the user's program.

    Attributes:
        any_source: receives from whoever sends first.
        lanes: second activities on a rank.
        data_dependent: what goes on the wire, or when, depends on the numbers (so it cannot run on shapes alone).
        attachable: can be put into an unchanged training loop.
        closure: such a loop has to step with `optimizer.step(closure)`, as gradients are computed a second time.
        ordered_model: needs a model that is a chain of parts, like those of the task's `cuts()`.
        modules: runs the modules of those parts itself, so that shapes alone are not enough.
        timed: how much it sends, or in what pieces, follows from times that it measures.
        own_samples: how many samples a step has is decided by time, and not by the global batch.
        adding_switch: a switch that adds numbers.
    """

    any_source: bool = False
    lanes: bool = False
    data_dependent: bool = False
    attachable: bool = False
    closure: bool = False
    ordered_model: bool = False
    modules: bool = False
    timed: bool = False
    own_samples: bool = False
    adding_switch: bool = False


Effect = Literal["exact", "rescaled", "late", "local", "lossy", "gossip", "asynchronous"]

EFFECTS: Mapping[Effect, str] = {
    "exact": "same weights as one process with the whole batch, up to floating-point rounding",
    "rescaled": "exact gradients, with a rescaled learning rate",
    "late": "gradients are applied one step late",
    "local": "workers train alone and average their models every few steps",
    "lossy": "gradients are compressed: part of them is dropped, rounded or sent later",
    "gossip": "each worker averages its model with a few others at a time",
    "asynchronous": "updates are applied as they arrive, from gradients computed on older weights",
}
"""What a method does to learning."""

Searched = Mapping[str, Sequence[str]]

OnLostWorker = Literal["survives", "restarts", "ends"]
OnResize = Literal["equal", "own", "parts", "refused"]


@dataclass(frozen=True)
class Equivalence:
    """A setting in which a strategy must give the same weights as another one.

    Attributes:
        special: the strategy in its special setting.
        relation: "equals": bit for bit on integer-valued data and at two workers; "close": bit for bit where nothing is
            rounded, as on integer-valued data, and within `tolerance` elsewhere.
        other: the simpler strategy.
        num_workers: only for this many workers, if given.
        linear: only with an optimizer whose update is linear in the gradients: SGD, also with momentum.
        tolerance: relative and absolute, of "close".
    """

    special: Strategy
    relation: Literal["equals", "close"]
    other: Strategy
    num_workers: int | None = None
    linear: bool = False
    tolerance: float = 1e-6


@dataclass(frozen=True)
class Roles:
    """The services that exist beside the workers, and where they like to live."""

    services: tuple[ServicePlace, ...] = field(default=())


class Strategy(ABC):
    """How ranks train together.

    Subclasses are frozen, keyword-only dataclasses of hyperparameters, with defaults for all.

    Attributes:
        effect: what it does to learning, see `EFFECTS`. `plan` lets "exact" methods compete by seconds alone, and the
            conformance suite holds them to the word.
        plain_alone: one worker gets the weights of a loop without a strategy, to the bit.
        runs: false for a program of others that is only predicted.
        no_loop: why it does not work in a user's own loop, where `needs.attachable` is false; "" if it has servers.
        searched: setting -> values that `plan` tries, in the words of the command line.
        on_lost_worker: what training does when the process or machine of a worker is gone: "survives": the others go
            on; "restarts": all begin again from the last checkpoint; "ends": its state cannot be saved, so it is over.
        on_resize: what a worker begins with when another number of workers goes on from a saved state: "equal": the
            state of any, as all have the same; "own": its own, and one that joins that of a peer; "parts": its part of
            the model, cut anew; "refused": the state belongs to the number of workers that saved it.
    """

    name: ClassVar[str]
    paper: ClassVar[Paper]
    effect: ClassVar[Effect] = "exact"
    needs: ClassVar[Needs] = Needs()
    plain_alone: ClassVar[bool] = True
    runs: ClassVar[bool] = True
    no_loop: ClassVar[str] = ""
    searched: ClassVar[Searched] = {}
    on_lost_worker: ClassVar[OnLostWorker] = "restarts"
    on_resize: ClassVar[OnResize] = "refused"

    def __post_init__(self) -> None:
        """StrategyError for settings that are not what their types say, see `geartrain.training.core.options`.

        A method whose settings depend on each other adds its own checks to these.
        """
        check_settings(self)

    def __str__(self) -> str:
        return render(self)

    def roles(self, num_workers: int) -> Roles:
        return Roles()

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        """Make this rank's running part. All ranks call it at the same point of the program.

        By default a worker that trains the task by what `attach` gives. Methods whose program is their own have one of
        theirs: servers, pipelines, split models.
        """
        return TaskWorker(ctx, task, self.attach)

    def planned(
        self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel = ROOFLINE
    ) -> Strategy:
        """This strategy with all decided that depends on the model and the cluster; itself where nothing does.

        A program that runs a strategy asks for it once, before the ranks start: all of them then bind the same value.

        Args:
            workload: the shape of one step; None where it is not known.
            place, batch, model: as for `cost`.
        """
        return self

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        """Which share of every global batch a worker is given: (number of the share, how many there are).

        (0, 1) is the whole batch, for methods whose workers do different things with the same samples.
        """
        return rank, num_workers

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        """Make this worker's part: what happens at the points of a training step.

        All workers call it at the same point, with models that are equal to the bit. In a loop of the user's only where
        `needs` say `attachable`.
        """
        raise StrategyError(f"{self.name} has neither an `attach` nor a `bind`, so it says nothing of how to train")

    @property
    def cycle(self) -> int:
        """Steps after which what is sent repeats itself, e.g. the period of local updates."""
        return 1

    @property
    def settles_after(self) -> int:
        """Steps at the start in which the method measures, so that later ones are not like them.

        Means of runs on shapes, which stand for all steps to come, leave them out.
        """
        return 0

    @property
    def has_closed_form(self) -> bool:
        """Whether `cost` says what a step takes; where it does not, `predict` simulates some steps."""
        return type(self).cost is not Strategy.cost

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        """The closed form of one step with a global batch of `batch` samples; the mean over a `cycle`.

        Not needed: it makes `plan` and `sweep` fast.

        Bytes and messages are exact, from the second cycle on and without what ends the run.

        Args:
            workload: the shape of one step.
            place: where the workers and the services of `roles` live.
            batch: samples of all workers together.
            model: prices what devices compute.
        """
        raise StrategyError(f"{self.name} has no analytical model; `geartrain predict` simulates it")

    def equivalences(self) -> Sequence[Equivalence]:
        return ()

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """The state for worker `rank` of `num_workers`, from what another number of workers saved.

        By default as `on_resize` says; a service takes the state of the service in its place.

        Args:
            states: the workers' `state_dict`s, in rank order; each is read from its file when it is looked at.
        """
        if self.on_resize == "refused":
            raise StrategyError(f"{self.name} cannot continue with {num_workers} workers from a state of {len(states)}")
        return states[0 if self.on_resize == "equal" else rank % len(states)]


def check_shapes(strategy: Strategy) -> None:
    """StrategyError where shapes without numbers do not say what a strategy sends, or when."""
    if strategy.needs.data_dependent:
        raise StrategyError(
            f"what {strategy.name} sends depends on the values of gradients, and here are only their shapes.\n"
            "  train with it: geartrain compare --task NAME"
        )


def check_samples(strategy: Strategy, num_workers: int, batch: int) -> None:
    """TaskError where a batch has fewer samples than shares; workers that split a model have a share in common."""
    _, shares = strategy.data_shard(0, num_workers)
    if shares <= batch:
        return
    copies = "" if shares == num_workers else f", who hold {shares} copies of the model"
    raise TaskError(
        f"a global batch of {batch} cannot be split among {num_workers} workers{copies}: each needs at least one "
        f"sample.\n  give a batch of {shares} or more, or fewer workers"
    )
