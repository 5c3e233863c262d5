"""The training loop: binds a strategy to a rank, takes the steps, and ends cleanly whatever happens."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from geartrain.common.errors import ConfigurationError, NotFinite, TaskError
from geartrain.common.resource_limits import MOST_SEED, check_whole
from geartrain.perf.capture.accounting import charged, uncharged
from geartrain.perf.cluster.batch_split import shares
from geartrain.perf.cluster.placement import ServicePlace
from geartrain.training.checkpoint.manager import Checkpoints, Keeper, read_info
from geartrain.training.core.backward import is_nonfinite
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import PROGRESS
from geartrain.training.core.strategy import OnLostWorker, Strategy, check_samples, check_shapes
from geartrain.training.core.worker import Batches, Service, StepResult, Task, Worker, quality
from geartrain.training.early_stopping import Targets, Watch, metric_entry, step_entry


@dataclass(frozen=True, kw_only=True)
class Training:
    """`main(ctx)` of a training run: what an engine runs on every rank. Pickles, if strategy and task do.

    Args:
        strategy: how the ranks train together.
        task: what is trained.
        steps: training steps.
        batch: samples in a global batch, at least one per worker.
        seed: of the order of the data; the weights come from the seed of the run.
        evaluate: compute the metric on worker 0 at the end, at no virtual cost.
        checkpoints: what to save, and from where to go on; see `geartrain.training.checkpoint.manager`.
        targets: when to stop early, and what to evaluate on the way; see `geartrain.training.early_stopping`.
        speeds: of the nodes, in proportion to which batches are dealt to their workers; None deals equal shares.

    Returns, on a worker, a dict of
        losses: its mean loss in each step (None under meta tensors); of a run that went on, of the steps before, too,
            unless another number of workers took them.
        final_loss: the last of them.
        samples: how many it used.
        metric: of the task; empty on all workers but the first that is there.
        stopped: the step in which another worker's loss was not finite, else None.
        resumed: steps that had been taken when the run went on, else None.
        left: steps after which all saved and left, because workers go or come; None when the run came to its end.
        evaluations: [step, metrics] of each evaluation on the way.
        time_to_target: seconds from the begin of the first step; None while the targets are not reached.

    On a service the dict is empty. The loss of the global batch is the mean of the workers' losses weighted by their
    samples; both stand in the step marks of the logs.

    Raises NotFinite on the worker whose loss became NaN or infinite; the others return what they have.
    """

    strategy: Strategy
    task: Task
    steps: int
    batch: int
    seed: int = 0
    evaluate: bool = True
    checkpoints: Checkpoints | None = None
    targets: Targets | None = None
    speeds: Sequence[float] | None = None

    def check(self, num_workers: int, seed: int = 0) -> None:
        """Refuse what cannot run, before anything does."""
        check_samples(self.strategy, num_workers, self.batch)
        if self.steps < 1:
            raise TaskError(f"{self.steps} steps train nothing; take at least 1")
        for what, number in (("seed", seed), ("seed of the order of the data", self.seed)):
            check_whole(what, number, least=0, most=MOST_SEED)
        if self.checkpoints and self.checkpoints.resume:
            services = self.strategy.roles(num_workers).services
            saved = read_info(self.checkpoints.resume)
            saved.check(self.identity(seed), self.strategy, num_workers, len(services))

    @property
    def on_lost_worker(self) -> OnLostWorker:
        """What becomes of the run when a worker is lost."""
        return self.strategy.on_lost_worker

    def services(self, num_workers: int) -> Sequence[ServicePlace]:
        """The services that exist beside so many workers."""
        return self.strategy.roles(num_workers).services

    def identity(self, seed: int) -> dict[str, Any]:
        """What makes a run with this seed itself: a checkpoint of another one is refused."""
        return {
            "strategy": str(self.strategy),
            "task": self.task.name,
            "batch": self.batch,
            "seed": seed,
            "order of the data": self.seed,
        }

    def __call__(self, ctx: Context) -> dict[str, Any]:
        self.check(ctx.num_workers, ctx.seed)
        if ctx.meta:
            check_shapes(self.strategy)
        part = self.strategy.bind(ctx, self.task)
        keeper = None
        if self.checkpoints:
            keeper = Keeper(self.checkpoints, self.identity(ctx.seed), ctx, self.strategy)
        if isinstance(part, Service):
            if keeper:
                keeper.attend(part)
            part.run()
            return {}
        try:
            return _Run(self, ctx, part, keeper).run()
        finally:
            if keeper:
                keeper.close()
            part.close()


class Dealt(Protocol):
    """What decides which samples a worker gets; see `Training`."""

    @property
    def strategy(self) -> Strategy: ...

    @property
    def task(self) -> Task: ...

    @property
    def batch(self) -> int: ...

    @property
    def seed(self) -> int: ...

    @property
    def speeds(self) -> Sequence[float] | None: ...


def dealt_batches(what: Dealt, ctx: Context) -> Batches:
    """This worker's share of the data."""
    shard = what.strategy.data_shard
    batches = what.task.batches(*shard(ctx.rank, ctx.num_workers), what.batch, what.seed)
    if what.speeds is not None:
        # Batches of a user's own may look like `Batches` without being made from it.
        deal = getattr(type(batches), "deal", Batches.deal)
        deal(batches, shares(what.batch, ctx.nodes[: ctx.num_workers], what.speeds, shard))
    return batches


class _Run:
    """The steps of one worker.

    Its time is that of the clock, less the time in which training paused to save or, unless that is charged, evaluate.
    """

    def __init__(self, training: Training, ctx: Context, worker: Worker, keeper: Keeper | None) -> None:
        self._training, self._ctx, self._worker, self._keeper = training, ctx, worker, keeper
        with uncharged():  # data is loaded by whoever needs it first in a process: no part of the run
            self._batches = dealt_batches(training, ctx)
        self._nonfinite_flag = worker.nonfinite_flag
        self._losses: list[float | None] = []
        self._samples, self._paused = 0, 0.0
        if training.targets and ctx.meta:
            raise ConfigurationError("a timing-only run (meta=True) has no loss and no metric; leave out the targets")
        watched = training.targets is not None or ctx.control_plane.elastic
        self._targets = training.targets or Targets()
        self._watch = Watch(self._targets, ctx.num_workers) if watched else None
        self._ledger = ctx.control_plane.ledger(PROGRESS) if watched else None

    def run(self) -> dict[str, Any]:
        training, ctx, keeper = self._training, self._ctx, self._keeper
        first = self._resume()
        stopped = None
        for step in range(first, training.steps):
            if self._watch and self._watch.stop is not None and step > self._watch.stop:
                break
            begin = self._now()
            result = self._step(step)
            if not ctx.meta and is_nonfinite(self._nonfinite_flag):
                stopped = step
                break
            self._tell(step, result, begin)
            if keeper and (self._leaves(step) or (keeper.due(step + 1) and not self._done(step))):
                self._save(keeper, step + 1)
        metric: dict[str, float] = {}
        left = self._watch.stop + 1 if self._watch and self._watch.stop is not None and self._leaves() else None
        if stopped is None and left is None:
            self._worker.finish()
            if training.evaluate:
                self._worker.assemble()
            if training.evaluate and self._is_first() and not ctx.meta:
                with uncharged():
                    metric = quality(training.task, self._worker.model)
        return {
            "final_loss": self._losses[-1] if self._losses else None,
            "losses": self._losses,
            "metric": metric,
            "samples": self._samples,
            "stopped": stopped,
            "resumed": first or None,
            "left": left,
            "evaluations": list(self._watch.evaluations.items()) if self._watch else [],
            "time_to_target": self._watch.time_to_target if self._watch else None,
        }

    def _now(self) -> float:
        return self._ctx.clock.now() - self._paused

    def _step(self, step: int) -> StepResult:
        ctx = self._ctx
        ctx.mark_step(step, "begin")
        result = self._worker.step(self._batches)
        age = {} if result.staleness is None else {"staleness": result.staleness}
        ctx.mark_step(step, "end", loss=result.loss, samples=result.samples, **age, **result.values)
        self._losses.append(result.loss)
        self._samples += result.samples
        if result.loss is not None and not math.isfinite(result.loss):
            raise NotFinite(
                f"the loss of worker {ctx.rank} became {result.loss} in step {step} ({self._training.strategy}).\n"
                "  lower the learning rate, look at the samples of that step, or start from another seed",
                rank=ctx.rank,
                step=step,
            )
        return result

    # --- targets ----------------------------------------------------------------------------------------------------

    def _done(self, step: int) -> bool:
        return self._watch is not None and self._watch.stop == step

    def _leaves(self, step: int | None = None) -> bool:
        """Whether all leave because workers go or come: after `step`, if it is given. The last step ends the run."""
        watch = self._watch
        if watch is None or watch.stop is None or not watch.changes or watch.stop + 1 >= self._training.steps:
            return False
        return step is None or watch.stop == step

    def _tell(self, step: int, result: StepResult, begin: float) -> None:
        """Tell the others of the step, and read what they have told."""
        targets, watch, ledger = self._targets, self._watch, self._ledger
        if watch is None or ledger is None:
            return
        end = self._now()
        ledger.post(step_entry(step, self._ctx.rank, result.loss, result.samples, begin, end))
        if targets.every and (step + 1) % targets.every == 0:
            with charged() if targets.charge_evaluation else uncharged():
                self._evaluate(step, end, targets)
        watch.feed(ledger.read())

    def _evaluate(self, step: int, end: float, targets: Targets) -> None:
        """The first worker evaluates. On a real clock the others pause with it, so that no step of theirs waits."""
        watch, ledger, ctx = self._watch, self._ledger, self._ctx
        assert watch is not None and ledger is not None
        before = ctx.clock.now()
        if not ctx.control_plane.virtual:
            self._worker.pause()
        self._worker.apply_pending_updates()
        self._worker.assemble()
        while not ctx.control_plane.virtual and watch.evaluated < step and not self._is_first():
            watch.feed(ledger.wait())  # also that the first one is lost, and who it is now
        if self._is_first() and watch.evaluated < step:
            metrics = quality(self._training.task, self._worker.model)
            moment = self._now() if targets.charge_evaluation else end
            ledger.post(metric_entry(step, self._good(metrics, targets.metric), moment, metrics))
        if not targets.charge_evaluation:
            self._paused += ctx.clock.now() - before

    def _is_first(self) -> bool:
        """Whether this is the first worker that is there."""
        if self._watch is None or self._ledger is None:
            return self._ctx.rank == 0
        self._watch.feed(self._ledger.read())
        return self._ctx.rank == min(self._watch.present)

    def _good(self, metrics: dict[str, float], target: float | None) -> bool:
        if target is None:
            return False
        if not metrics:
            raise TaskError(f"task {self._training.task.name!r} has no metric; give a loss as the target")
        name, value = next(iter(metrics.items()))
        return value <= target if name in self._training.task.falling else value >= target

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def _save(self, keeper: Keeper, steps: int) -> None:
        before = self._ctx.clock.now()
        self._worker.apply_pending_updates()  # before all meet to save: states do not change after that
        self._worker.pause()
        keeper.save(steps, self._state)
        self._paused += self._ctx.clock.now() - before

    def _state(self) -> dict[str, Any]:
        if self._watch and self._ledger:
            self._watch.feed(self._ledger.read())
        return {
            "worker": self._worker.state_dict(),
            "batches": self._batches.state_dict(),
            "watch": self._watch.state_dict() if self._watch else None,
            "losses": self._losses,
            "samples": self._samples,
            "time": self._now(),
        }

    def _resume(self) -> int:
        """Load what was saved; the first step to take."""
        keeper = self._keeper
        if keeper is None:
            return 0
        state = keeper.load()
        if state is None:
            keeper.go_on(None)
            return 0
        with uncharged():
            self._worker.load_state_dict(state["worker"])
            self._batches.load_state_dict(state["batches"])
        if self._watch and state["watch"]:
            self._watch.load_state_dict(state["watch"])
        if keeper.same_workers:
            self._losses, self._samples = state["losses"], state["samples"]
        keeper.go_on(state["random"])
        self._paused = keeper.moment_saved - state["time"]
        return keeper.first_step
