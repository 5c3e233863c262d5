"""`ParameterGuard`, which stops a run if the task changes parameters in a way that its strategy would get wrong.

A momentum encoder, a weight constraint or gradual unfreezing works in a plain loop because the model's parameters are
the only copy. Under a strategy they may be gathered from shards, overwritten by a server or missing from the buckets.
Each `Worker` declares what it supports as a `ParameterAccess`, and the guard checks every forward pass against that.

The worker that finds a problem raises an error, and the engine ends the others.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import torch
from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.devices import float64_device
from geartrain.common.errors import StrategyError
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat.data_attribute import set_data
from geartrain.core.context import Context
from geartrain.core.control_plane import CoordinationMessage, LogSummary
from geartrain.core.model.local_shards import is_dtensor
from geartrain.core.optim.after_step import (
    ChangedAttributes,
    NoParameterUse,
    ShardedOperators,
    missing_parameters_error,
)
from geartrain.core.strategy import Strategy
from geartrain.core.sync.gatherings import WorkerGatherings
from geartrain.core.task.batch import Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.parameter_watch import (
    FORWARD_GUARD,
    ParameterSlot,
    ParameterWatch,
    WatchedParameter,
    list_parameter_slots,
    renormalized_embeddings,
)
from geartrain.core.task.rng import fork_rng
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import StepResult, Worker, WritableParameters

_EFFECTS_WITH_EQUAL_REPLICAS = ("exact", "rescaled", "lossy")
_MAX_STEPS_BETWEEN_COMPARISONS = 1000
_MAX_PARAMETERS_PER_TURN = 8
_REPLICA_TOLERANCE = 1e-6  # different kinds of devices may round differently
_CHECKSUM_CHUNK_ELEMENTS = 2**22  # limits the memory of the float64 copy
_PLACEHOLDER_WRITE_ERROR = "more than one element of the written-to tensor"
_SAVED_TENSOR_WRITE_ERROR = "modified by an inplace operation"
_USE_AFTER_STEP = "move the update to Task(after_step=...), which works under ddp and fsdp"

_Checksums = dict[str, list[float]]
"""The sum and the sum of absolute values of parameters, by name."""


class ParameterGuard:
    """Runs a worker's steps and the task's `after_step`, and watches what the task does to the parameters.

    Attributes:
        notes: Remarks for the user.

    Raises:
        StrategyError: If the worker cannot run the task's `after_step`, or starts from other weights than its peers.
    """

    def __init__(self, ctx: Context, strategy: Strategy, task: Task, worker: Worker) -> None:
        self._ctx = ctx
        self._strategy = strategy
        self._task = task
        self._worker = worker
        self._model = worker.model
        self._access = worker.parameter_access
        if ctx.members_can_change:  # a worker that skips steps or joins would keep its old buckets
            self._access = replace(self._access, unfreeze=False)
        if task.after_step is not None and self._access.after_step == "none" and not self._access.attributes:
            raise missing_parameters_error(str(strategy))
        self.notes: list[str] = []
        self._step = 0
        self._slots = {self._model: list_parameter_slots(self._model)}
        self._initially_frozen = {name for name, p in self._model.named_parameters() if not p.requires_grad}
        self._untrained = set(self._initially_frozen)  # those that the worker has not been told to train since
        self._unfreezing: _UnfreezingAgreement | None = None
        self._first_writes: dict[str, int] = {}  # the step, by parameter name
        self._written_in_step: set[str] = set()
        self._attributes = ChangedAttributes(self._model, ctx.device)

        # Rescaling the rows that a batch looks up is right as long as there is no second replica with another batch.
        self._harmless_writes: set[str] = set()
        if strategy.data_shard(ctx.rank, ctx.num_workers)[1] == 1:
            self._harmless_writes = renormalized_embeddings(self._model)

        self._replicas = None
        # Strategies that survive the loss of a worker have no equal replicas, and compare initial weights themselves.
        is_replicated = self._access.after_step != "none" and strategy.on_lost_worker != "survives"
        if is_replicated and ctx.num_workers > 1 and not ctx.uses_meta_tensors and ctx.roster is None:
            self._replicas = _ReplicaComparison(ctx)
            self._compare_initial_weights(self._replicas)

    @property
    def _has_equal_replicas(self) -> bool:
        return self._strategy.effect in _EFFECTS_WITH_EQUAL_REPLICAS

    def step(self, step: int, batches: Batches, train: Callable[[Batches], StepResult] | None = None) -> StepResult:
        """Run one training step with `train`, by default `Worker.step`.

        Raises:
            StrategyError: If the task changes a parameter in an unsupported way.
        """
        train = train or self._worker.step
        self._step = step
        self._written_in_step.clear()
        token = FORWARD_GUARD.set(self)
        try:
            result = train(batches)
        except RuntimeError as error:
            if _SAVED_TENSOR_WRITE_ERROR in str(error) and step > 0 and self._updates_during_forward():
                raise StrategyError(
                    f"a tensor that backward needs was modified in step {step}. {self._strategy} updates a module's "
                    "parameters just before it runs, so the loss must not read them earlier.\n"
                    "  compute a weight penalty after the forward pass, or use ddp"
                ) from error
            raise
        finally:
            FORWARD_GUARD.reset(token)
        self._run_after_step()
        self._compare_written_parameters(step)
        return result

    def _compare_written_parameters(self, step: int) -> None:
        # A comparison waits for the device, so it becomes rare as the run continues.
        completed = step + 1
        if self._first_writes and completed.bit_count() == 1:
            self._compare_replicas(f"step {step}", self._first_writes)
        elif self._first_writes and completed % _MAX_STEPS_BETWEEN_COMPARISONS == 0:
            # The log keeps every checksum, so these comparisons take the parameters in turns.
            names = sorted(self._first_writes)
            num_turns = math.ceil(len(names) / _MAX_PARAMETERS_PER_TURN)
            turn = completed // _MAX_STEPS_BETWEEN_COMPARISONS % num_turns
            self._compare_replicas(f"step {step}", names[turn::num_turns])

    def skip_step(self, step: int) -> StepResult:
        """Pass a step without a batch; see `StepHooks.skip_step`."""
        assert isinstance(self._worker, HookedWorker), "the strategy has can_skip_steps"
        self._step = step
        if self._worker.skip_step():
            self._run_after_step()
            self._compare_written_parameters(step)
        return StepResult(None, 0)

    def finish_worker(self) -> None:
        """Let the worker complete its training, and add a note if that changes what `after_step` has written."""
        written = []
        if self._task.after_step is not None and not self._has_equal_replicas:
            names = self._first_writes.keys() - self._untrained
            written = [(name, p) for name, p in self._model.named_parameters() if name in names]
        before = _compute_checksums(written)
        self._worker.finish()
        # Calling `after_step` once more would be wrong for a moving average or a counter.
        if _compute_checksums(written) != before:
            self.notes.append(
                f"{self._strategy.name} merged the replicas after the last after_step, which may have undone a "
                "constraint; apply it to the final model again"
            )

    def finish(self) -> None:
        """Compare the replicas a last time. All workers call this, since only some may have written to a parameter."""
        self._compare_replicas("end", self._first_writes)

    def state_dict(self) -> dict[str, Any]:
        """Return what the task has frozen, unfrozen or set in modules. It may do so only once, in a step long past."""
        changed = {}
        if self._access.freeze:
            for name, parameter in self._model.named_parameters():
                is_trained = parameter.requires_grad and name not in self._untrained
                if is_trained == (name in self._initially_frozen):
                    changed[name] = is_trained
        return {"requires_grad": changed, "attributes": self._attributes.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Repeat those changes. Raises `StrategyError` if this strategy cannot continue with them."""
        self._attributes.load_state_dict(state["attributes"])
        parameters = dict(self._model.named_parameters())
        for name, requires_grad in state["requires_grad"].items():
            if requires_grad == (name not in self._initially_frozen):
                continue  # the task now builds it that way
            if not (self._access.unfreeze if requires_grad else self._access.freeze):
                raise StrategyError(
                    f"the task had set requires_grad={requires_grad} for {name} before the checkpoint, and "
                    f"{self._strategy} decides at the start which parameters it trains.\n"
                    "  build the model that way, or resume with ddp"
                )
            parameters[name].requires_grad_(requires_grad)  # the next forward pass notices it

    @contextmanager
    def forward(self, model: nn.Module) -> Iterator[None]:
        """Watch one call of the task's loss function."""
        watch = ParameterWatch(self._slots_of(model))
        try:
            with watch.active():
                yield
        except RuntimeError as error:
            # A pipeline stage holds expanded scalars for the parameters of other stages, which cannot be written.
            if _PLACEHOLDER_WRITE_ERROR in str(error) and _has_placeholders(watch):
                self._reject_write("the forward pass", "a parameter of another pipeline stage", _USE_AFTER_STEP)
            raise
        finally:  # a pipeline stage leaves the forward pass with an exception
            self._check(model, watch, "the forward pass", self._worker.parameter_access.forward)

    @contextmanager
    def recomputed_block(self, block: nn.Module) -> Iterator[None]:
        """Watch the forward pass of a block under activation checkpointing, which would repeat any write."""
        watch = ParameterWatch(self._slots_of(block))
        with watch.active():
            yield
        for parameter in watch.parameters:
            if parameter.was_written() and parameter.slot.name not in renormalized_embeddings(block):
                raise StrategyError(
                    f"a {type(block).__name__} modifies its parameter {parameter.slot.name} in step {self._step}, and "
                    "activation checkpointing would do so again during backward.\n"
                    f"  {_USE_AFTER_STEP}, or leave out activation_checkpoint"
                )

    def _updates_during_forward(self) -> bool:
        worker = self._worker
        return isinstance(worker, HookedWorker) and worker.step_hooks.owns_step and self._strategy.effect == "exact"

    def _slots_of(self, module: nn.Module) -> list[ParameterSlot]:
        if module not in self._slots:
            self._slots[module] = list_parameter_slots(module)
        return self._slots[module]

    def _run_after_step(self) -> None:
        after_step = self._task.after_step
        if after_step is None:
            return
        self._worker.apply_pending_updates()
        watch = ParameterWatch(self._slots[self._model], copies_into_shards=True)
        before = dict(self._model.named_parameters())
        # Replicas must draw the same random numbers here, unlike in the forward pass.
        seed = derive_seed(self._ctx.seed, 0, f"after step {self._step}")
        operators: AbstractContextManager[Any] = nullcontext()
        if self._access.after_step == "none":
            operators = NoParameterUse(str(self._strategy))
        elif any(is_dtensor(parameter) for parameter in before.values()):
            operators = ShardedOperators(str(self._strategy))
        try:
            with self._attributes.recording(), watch.active(), torch.no_grad(), fork_rng(seed), operators:
                after_step(self._model, self._step)
        except RuntimeError as error:
            if "DTensor" not in str(error):
                raise
            raise StrategyError(
                f"after_step failed in step {self._step} on the sharded parameters of {self._strategy}: {error}\n"
                "  combine parameters only with numbers and with parameters of the same shape, or use ddp"
            ) from error
        self._written_in_step.clear()
        self._check_same_parameters(before)
        self._check(self._model, watch, "after_step", self._access.after_step)

    def _check_same_parameters(self, before: dict[str, nn.Parameter]) -> None:
        """Raise `StrategyError` if `after_step` has added, removed or replaced a parameter that the worker holds."""
        after = dict(self._model.named_parameters())
        for name in sorted(before.keys() | after.keys()):
            if before.get(name) is after.get(name):
                continue
            # A plain model has no other reference to a frozen parameter, as when a target network is copied anew.
            is_replaced = name in before and name in after
            if is_replaced and name in self._untrained and self._access.forward != "none":
                continue
            raise StrategyError(
                f"after_step adds, removes or replaces the parameter {name} in step {self._step}, but "
                f"{self._strategy} and the optimizer keep those that the model was built with.\n"
                "  change values in place, as with copy_(), and apply pruning or parametrizations when building it"
            )

    def _check(self, model: nn.Module, watch: ParameterWatch, place: str, writable: WritableParameters) -> None:
        if self._access.unfreeze and self._untrained:
            self._train_unfrozen_parameters(watch)
        for parameter in watch.parameters:
            self._check_requires_grad(model, parameter)
            if parameter.was_written() and parameter.slot.name not in self._harmless_writes:
                self._handle_write(parameter, place, writable)

    def _train_unfrozen_parameters(self, watch: ParameterWatch) -> None:
        unfrozen: dict[str, Any] = {}
        for parameter in watch.parameters:
            if parameter.tensor.requires_grad and parameter.slot.name in self._untrained:
                unfrozen[parameter.slot.name] = parameter.tensor
        if not unfrozen:
            return
        if self._ctx.num_workers > 1:
            self._unfreezing = self._unfreezing or _UnfreezingAgreement(self._ctx)
            self._unfreezing.wait_for_all(self._step, list(unfrozen))
        with untimed():
            self._worker.start_training(list(unfrozen.values()))
        self._untrained.difference_update(unfrozen)

    def _check_requires_grad(self, model: nn.Module, parameter: WatchedParameter) -> None:
        name = parameter.slot.name
        if model is self._model:
            was_frozen = name in self._untrained  # also finds a change between two forward passes
        else:  # a copy or a slice that the strategy has made, in which it may freeze other parameters
            was_frozen = not parameter.required_grad
        if parameter.tensor.requires_grad:
            if not was_frozen:
                return
            problem = f"was frozen when the model was built, but requires a gradient in step {self._step}"
        elif parameter.required_grad and not self._access.freeze:
            problem = f"is frozen in step {self._step}"
        else:
            return
        alternative = "use ddp outside of an elastic job" if self._ctx.node_role.is_elastic else "use ddp"
        raise StrategyError(
            f"{name} {problem}, and {self._strategy} decides at the start which parameters it trains.\n"
            f"  {alternative}, or leave it trainable and run its layer under torch.no_grad() while it must not learn"
        )

    def _handle_write(self, parameter: WatchedParameter, place: str, writable: WritableParameters) -> None:
        name = parameter.slot.name
        is_trained = name not in self._untrained
        if writable == "none" or (writable == "frozen" and is_trained):
            self._reject_write(place, name, "use ddp or fsdp" if place == "after_step" else _USE_AFTER_STEP)
        if is_trained and parameter.memory is not None and parameter.was_rebound():
            # Strategies keep trained parameters in flat buffers, from which the assignment has detached this one.
            tensor = parameter.tensor
            if (tensor.shape, tensor.dtype) != (parameter.memory.shape, parameter.memory.dtype):
                self._reject_write(place, f"the shape or dtype of {name}", "do that when the model is built")
            with untimed():
                set_data(tensor, parameter.memory.copy_(tensor.detach()))
        if name in self._written_in_step and not self.notes:
            self.notes.append(
                f"the forward pass modifies {name} and runs several times in a step, so the result depends on how a "
                f"batch is split; {_USE_AFTER_STEP}"
            )
        self._written_in_step.add(name)
        self._first_writes.setdefault(name, self._step)

    def _reject_write(self, place: str, what: str, advice: str) -> NoReturn:
        raise StrategyError(
            f"{place} modifies {what} in step {self._step}, which {self._strategy} would not apply as a plain "
            f"training loop does.\n  {advice}"
        )

    def _compare_initial_weights(self, replicas: _ReplicaComparison) -> None:
        name = replicas.find_difference("start", _compute_checksums(self._model.named_parameters()))
        if name is not None:
            raise StrategyError(
                f"the workers start from different weights for {name}, so they would not train the same model.\n"
                "  make the task's model depend on the seed only: draw its weights from the global random generators"
            )

    def _compare_replicas(self, occasion: str, names: Container[str]) -> None:
        """Raise `StrategyError` if a write has made replicas differ, since only gradients are synchronized."""
        if self._replicas is None or not self._has_equal_replicas:
            return
        written = [(name, p) for name, p in self._model.named_parameters() if name in names]
        name = self._replicas.find_difference(occasion, _compute_checksums(written))
        if name is None:
            return
        since = ""
        if name in self._first_writes:
            since = f", first in step {self._first_writes[name]}"
        raise StrategyError(
            f"the task modifies {name} outside the optimizer{since}, and after step {self._step} it differs between "
            f"the workers of {self._strategy}, as when the update depends on each worker's batch.\n"
            "  compute it from the other parameters alone, in Task(after_step=...), or train with single"
        )


@torch.no_grad()
def _compute_checksums(parameters: Iterable[tuple[str, nn.Parameter]]) -> _Checksums:
    """Return the checksums of the plain, dense parameters. Shards differ between workers by design."""
    checksums = {}
    with untimed():
        for name, parameter in parameters:
            if type(parameter) is not nn.Parameter or parameter.layout is not torch.strided or parameter.is_meta:
                continue
            values = torch.view_as_real(parameter) if parameter.is_complex() else parameter
            values = values.to(float64_device(values.device))
            sums = torch.zeros(2, dtype=torch.float64, device=values.device)
            for chunk in values.reshape(-1).split(_CHECKSUM_CHUNK_ELEMENTS):
                precise = chunk.double()
                sums += torch.stack([precise.sum(), precise.abs().sum()])
            checksums[name] = sums.tolist()
    return checksums


def _has_placeholders(watch: ParameterWatch) -> bool:
    return any(0 in parameter.tensor.stride() for parameter in watch.parameters)


class _UnfreezingAgreement:
    """Makes sure that all workers unfreeze the same parameters. Otherwise their all-reduces would be mismatched."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        # If a worker never gets here, the report of the hang says that the others wait for this name.
        self._gatherings = WorkerGatherings(ctx, "all workers to unfreeze the same parameters")

    def wait_for_all(self, step: int, names: list[str]) -> None:
        """Block until every worker has unfrozen something. Raises `StrategyError` unless it is the same."""
        gathering = self._gatherings.gather([step, names])
        if not gathering.mismatched_ranks:
            return
        other = next(rank for rank, value in gathering.values.items() if value != [step, names])
        other_step, other_names = gathering.values[other]
        raise StrategyError(
            f"worker {self._ctx.rank} unfreezes {names} in step {step}, but worker {other} unfreezes "
            f"{other_names} in step {other_step}.\n  decide by the step alone, in Task(after_step=...)"
        )


@dataclass(frozen=True)
class _ReplicaChecksums(CoordinationMessage):
    """A worker's checksums of its modified parameters."""

    occasion: str
    rank: int
    checksums: _Checksums


class _FirstChecksums(LogSummary):
    """Finds the checksums that were posted first on each occasion.

    Attributes:
        by_rank: Those for the occasion of each worker's latest message.
    """

    def __init__(self, num_workers: int) -> None:
        self.by_rank: dict[int, _Checksums] = {}
        self._num_workers = num_workers
        # A program may train several models, so each worker's n-th entry of an occasion is compared.
        self._num_posted = Counter[tuple[str, int]]()  # by occasion and rank
        self._posted: dict[tuple[str, int], list[_Checksums]] = {}  # by occasion and n, until all have posted

    def follow(self, messages: Iterable[CoordinationMessage]) -> bool:
        for message in messages:
            if not isinstance(message, _ReplicaChecksums):
                continue
            key = (message.occasion, self._num_posted[message.occasion, message.rank])
            self._num_posted[message.occasion, message.rank] += 1
            posted = self._posted.setdefault(key, [])
            posted.append(message.checksums)
            self.by_rank[message.rank] = posted[0]
            if len(posted) == self._num_workers:
                del self._posted[key]
        return False


class _ReplicaComparison:
    """Compares checksums between workers without waiting: each compares its own with those that were posted first."""

    def __init__(self, ctx: Context) -> None:
        self._rank = ctx.rank
        self._log = ctx.control_plane.open_coordination_log("modified parameters")
        self._first = self._log.summarize(_FirstChecksums, ctx.num_workers)

    def find_difference(self, occasion: str, checksums: _Checksums) -> str | None:
        """Post this worker's checksums, and return a parameter for which the first ones differ, if any."""
        self._log.post(_ReplicaChecksums(occasion, self._rank, checksums))
        first = self._first.read().by_rank[self._rank]
        for name in sorted(checksums.keys() | first.keys()):
            if name not in checksums or name not in first:
                return name
            tolerance = _REPLICA_TOLERANCE * checksums[name][1]
            for ours, theirs in zip(checksums[name], first[name], strict=True):
                if abs(ours - theirs) > tolerance:
                    return name
        return None
