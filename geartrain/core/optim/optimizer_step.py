"""`OptimizerStep`, which turns reduced gradients into an update for every strategy: clip, step, schedule."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.torch_compat import mark_optimizer_stepped, scale_tensors_in_place
from geartrain.core.gradients.backward import optimizer_parameters, step_optimizer
from geartrain.core.gradients.loss_scaler import LossScaler
from geartrain.core.optim.hyperparameters import (
    CONFIGURATION_KEY,
    SCHEDULED_OPTIONS,
    changed_options,
    changed_rate,
    describe_groups,
    is_defined_by_code,
    report_applied_change,
)
from geartrain.core.optim.shardability import is_optimizer_shardable, reject_lbfgs
from geartrain.core.task.definition import Task
from geartrain.core.task.optimizer_mode import enter_train_mode, eval_mode_weights

_CLIP_EPSILON = 1e-6  # as in torch.nn.utils.clip_grad_norm_

_created_optimizers: ContextVar[list[OptimizerStep]] = ContextVar("created_optimizers")


@contextmanager
def collect_optimizers() -> Iterator[list[OptimizerStep]]:
    """Collect the optimizers that the block creates, wherever a strategy keeps them."""
    token = _created_optimizers.set([])
    try:
        yield _created_optimizers.get()
    finally:
        _created_optimizers.reset(token)


class OptimizerStep:
    """Owns a task's optimizer, learning rate scheduler and loss scale on one rank.

    `TaskBackward` produces gradients that are ready for `step`. A caller that runs backward itself multiplies the loss
    by `loss_scale`, and calls `normalize_gradients` after reducing the gradients.

    Args:
        model: The module that the task's optimizer is built for. Its parameters may be DTensors.
        norm_group: Ranks that hold disjoint parameters, such as pipeline stages, and together make up the gradient
            norm. The norm of a DTensor is also reduced over the mesh dimensions that shard it.
        norm_exclude: Parameters that another rank of `norm_group` counts, such as the copy of a tied embedding.
        lr_scale: Multiplier of the scheduled learning rates.

    Attributes:
        parameters: This rank's trainable parameters. Tied parameters appear once.
        scheduler, scaler: None unless the task has a schedule, or computes in float16.
        skips_next_update: Set this after an overflow on another node, whatever the precision of this one.
        follows_job_steps: Set this if a step may have any number of updates. Only `end_job_step` then advances the
            schedule.
        last_grad_norm: The gradient norm that `clip` last found, on the device.
        measures_grad_norm: Whether `clip` finds it even if the task does not clip, provided that takes no collective.

    Raises:
        StrategyError: If the optimizer needs a closure.
    """

    skips_next_update = False
    follows_job_steps = False

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        *,
        norm_group: dist.ProcessGroup | None = None,
        norm_exclude: Iterable[Tensor] = (),
        lr_scale: float = 1.0,
    ) -> None:
        self._task = task
        self._norm_group = norm_group
        self._norm_exclude = {id(p) for p in norm_exclude}
        self._named_parameters = dict(model.named_parameters())
        self.parameters = [p for p in self._named_parameters.values() if p.requires_grad]
        if self.parameters:
            self.optimizer = task.build_optimizer(model)
            reject_lbfgs(self.optimizer)
            enter_train_mode(self.optimizer)  # a subclass of `Task` may have built it
            self.scheduler = task.build_scheduler(self.optimizer)
        else:
            # A pipeline stage may have nothing to train, and optimizers reject an empty parameter list.
            self.optimizer = torch.optim.SGD([{"params": []}])
            self.scheduler = None
        self._configurations = describe_groups(
            self.optimizer,
            self.scheduler,
            lr_scale=task.lr_scale,
            max_grad_norm=task.max_grad_norm,
            autocast=str(task.autocast),
        )
        _created_optimizers.get([]).append(self)
        self._schedule_steps = 0
        self._schedule_metrics: list[float] = []
        if isinstance(self.scheduler, ReduceLROnPlateau):
            for group in self.optimizer.param_groups:
                group.setdefault("initial_lr", group["lr"])  # as all other schedulers do
        self.last_grad_norm: Tensor | None = None
        self.measures_grad_norm = False
        # The first update may be skipped or deferred, and the scheduler would warn that it is stepped too early.
        mark_optimizer_stepped(self.optimizer)
        self.scaler = LossScaler.for_task(task)
        self._lr_scale = lr_scale * task.lr_scale
        self._multiply_learning_rates(self._lr_scale)

    @property
    def loss_scale(self) -> float:
        """The factor to apply to the loss before backward."""
        return self.scaler.scale if self.scaler else 1.0

    @property
    def lr_factor(self) -> float:
        """The first parameter group's current learning rate, relative to its rate before scheduling and scaling."""
        if self.scheduler is None:
            return self._lr_scale
        group = self.optimizer.param_groups[0]
        base_lr = group.get("max_lr", group["initial_lr"])  # `OneCycleLR` sets "initial_lr" to where warmup starts
        return float(group["lr"] / base_lr)

    def replace_parameters(self, replacements: Mapping[nn.Parameter, Sequence[nn.Parameter]]) -> None:
        """Replace each optimizer parameter `p` by the tensors `replacements[p]`, such as its shards, in the same group.

        Parameters that are not in `replacements` are removed from the optimizer.
        """
        for group in self.optimizer.param_groups:
            new_parameters: list[nn.Parameter] = []
            new_names = []
            for index, original in enumerate(group["params"]):
                parts = replacements.get(original, ())
                new_parameters.extend(parts)
                if "param_names" in group:
                    new_names.extend([group["param_names"][index]] * len(parts))
            group["params"] = new_parameters
            if "param_names" in group:
                group["param_names"] = new_names
        self.parameters = []
        for parts in replacements.values():
            self.parameters.extend(parts)
        # Some optimizers, such as Adagrad, create their state in the constructor.
        for parameter in self.optimizer.state.keys() - set(self.parameters):
            del self.optimizer.state[parameter]

    def add_parameters(self, parameters: Sequence[nn.Parameter]) -> None:
        """Clip and clear the gradients of unfrozen `parameters` too. Raises `TaskError` if the optimizer lacks one."""
        optimized = set(optimizer_parameters(self.optimizer))
        added = set(parameters)
        for name, parameter in self._named_parameters.items():
            if parameter in added and parameter not in optimized:
                raise TaskError(
                    f"{name} was unfrozen, but the optimizer does not hold it, so it would never learn.\n"
                    "  give the optimizer all parameters that will be trained, including those that start frozen"
                )
        trained = added.union(self.parameters)
        self.parameters = [p for p in self._named_parameters.values() if p in trained]

    def eval_mode_weights(self) -> dict[Tensor, Tensor]:
        """Return the values of the model's parameters in the optimizer's evaluation mode, or nothing without one."""
        return eval_mode_weights(self.optimizer)

    def zero_grad(self) -> None:
        """Set all gradients to None."""
        for parameter in self.parameters:
            parameter.grad = None

    @torch.no_grad()
    def normalize_gradients(self, count: float | Tensor) -> None:
        """Divide the reduced gradients by `count` and the loss scale, and detect a float16 overflow on any shard."""
        # A step without any items has zero gradients, which must not become NaN.
        if isinstance(count, Tensor):
            count = torch.where(count > 0, count, 1)
        elif count == 0:
            count = 1
        divisor = count * self.loss_scale
        if isinstance(divisor, Tensor) or divisor != 1:
            scale_tensors_in_place(_local_gradients(self.parameters), 1 / divisor)
        if self.scaler:
            norm = self.grad_norm()  # includes all shards, so all ranks decide alike
            self.scaler.update(overflowed=not norm.is_meta and not norm.isfinite())

    def step(self) -> None:
        """Clip the gradients, update the parameters and advance the schedule."""
        self.clip()
        self.update()
        self.advance_lr_schedule()

    @torch.no_grad()
    def clip(self) -> None:
        """Scale the gradients down to the task's `max_grad_norm`. Call on all ranks that share the norm."""
        if self._task.max_grad_norm is not None:
            self.last_grad_norm = self.grad_norm()
            # The factor stays on the device, so that clipping does not make the host wait.
            factor = (self._task.max_grad_norm / (self.last_grad_norm + _CLIP_EPSILON)).clamp(max=1.0)
            scale_tensors_in_place(_local_gradients(self.parameters), factor)
        elif self.measures_grad_norm and self._holds_whole_dense_gradient():
            with untimed():  # watching a simulated run must not change its times
                self.last_grad_norm = self.grad_norm()

    def _holds_whole_dense_gradient(self) -> bool:
        if self._norm_group is not None and self._norm_group.size() > 1:
            return False
        for parameter in self.parameters:
            if any(group.size() > 1 for group in _sharding_groups(parameter)):
                return False
        return all(gradient.layout == torch.strided for gradient in _local_gradients(self.parameters))

    def update(self) -> None:
        """Step the optimizer, unless the gradients overflowed."""
        if self.skips_next_update:
            self.skips_next_update = False
        elif not (self.scaler and self.scaler.overflowed):
            self._step_optimizer()

    def _step_optimizer(self) -> None:
        step_optimizer(self.optimizer)

    def advance_lr_schedule(self) -> None:
        """Advance the learning rate schedule. Call once for each global batch."""
        if not self.follows_job_steps:
            self._step_schedule()

    def end_job_step(self) -> None:
        """Advance the learning rate schedule of an optimizer that `follows_job_steps`."""
        self._step_schedule()

    def _step_schedule(self) -> None:
        # Subclasses override `advance_lr_schedule` to change when it advances, which a replay must bypass.
        self._schedule_steps += 1
        if not isinstance(self.scheduler, ReduceLROnPlateau):
            self._call_scheduler()

    def follow_metric(self, value: float) -> None:
        """Step a `ReduceLROnPlateau` with the result of an evaluation. Other schedulers ignore it."""
        if not isinstance(self.scheduler, ReduceLROnPlateau):
            return
        self._schedule_metrics.append(value)
        self._call_scheduler(value)

    def _call_scheduler(self, *arguments: Any) -> None:
        if self.scheduler:
            # Some schedulers modify the learning rate and others overwrite it, so they must see the unscaled one.
            self._multiply_learning_rates(1 / self._lr_scale)
            self.scheduler.step(*arguments)
            self._multiply_learning_rates(self._lr_scale)

    def _multiply_learning_rates(self, factor: float) -> None:
        if factor != 1:
            for group in self.optimizer.param_groups:
                group["lr"] = group["lr"] * factor

    @torch.no_grad()
    def grad_norm(self) -> Tensor:
        """Return the 2-norm of the entire model's gradient as a scalar."""
        by_sharding: dict[tuple[dist.ProcessGroup, ...], list[nn.Parameter]] = {}
        for parameter in self.parameters:
            if id(parameter) not in self._norm_exclude:
                by_sharding.setdefault(_sharding_groups(parameter), []).append(parameter)
        is_sharded = any(len(groups) > 0 for groups in by_sharding)
        if self._norm_group is None and not is_sharded:
            return _total_norm(by_sharding.get((), ()))

        # Squares add up across shards. Each parameter is summed only over the groups that shard it, so that its
        # replicas count once.
        device = None
        if self._named_parameters:
            device = next(iter(self._named_parameters.values())).device
        total = torch.zeros((), dtype=torch.float64, device=device)
        for groups, parameters in by_sharding.items():
            local_square = _total_norm(parameters).to(total).square()
            total += _all_reduce_over_groups(local_square, groups)
        if self._norm_group is not None:
            total = _all_reduce_over_groups(total, [self._norm_group])
        return total.sqrt()

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state by parameter name, with extra keys for the schedule and the loss scale."""
        state = optimizer_state_by_name(self.optimizer, self._named_parameters)
        for group, configuration in zip(state["param_groups"], self._configurations, strict=False):
            group[CONFIGURATION_KEY] = configuration
        return {
            **state,
            "schedule_steps": self._schedule_steps,
            "schedule_metrics": list(self._schedule_metrics),
            "lr_scheduler": self.scheduler.state_dict() if self.scheduler else None,
            "loss_scaler": self.scaler.state_dict() if self.scaler else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state. Hyperparameters that the task has changed since then keep their new values.

        Raises:
            ConfigurationError: If a change cannot be applied to the saved state.
        """
        state = self._with_changed_hyperparameters(state, self._saved_groups(state))
        load_optimizer_state_by_name(self.optimizer, self._named_parameters, state)
        self._schedule_steps = state["schedule_steps"]
        self._schedule_metrics = list(state.get("schedule_metrics", ()))
        if self.scheduler:
            self.scheduler.load_state_dict(dict(state["lr_scheduler"]))
        if self.scaler and state["loss_scaler"]:  # the saved run may have had another precision
            self.scaler.load_state_dict(state["loss_scaler"])

    @property
    def lr_scale(self) -> float:
        """The multiplier of the scheduled learning rates. Setting it leaves the current ones as they are."""
        return self._lr_scale

    @lr_scale.setter
    def lr_scale(self, scale: float) -> None:
        self._lr_scale = scale

    def schedule_state_dict(self) -> dict[str, Any]:
        """Return the position in the schedule, without the learning rates that it has set, and the loss scale."""
        return {
            "steps": self._schedule_steps,
            "scheduler": self.scheduler.state_dict() if self.scheduler else None,
            "loss_scaler": self.scaler.state_dict() if self.scaler else None,
        }

    def load_schedule_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `schedule_state_dict`."""
        self._schedule_steps = state["steps"]
        if self.scheduler:
            self.scheduler.load_state_dict(state["scheduler"])
        if self.scaler and state["loss_scaler"]:
            self.scaler.load_state_dict(state["loss_scaler"])

    def _saved_groups(self, state: Mapping[str, Any]) -> list[list[dict[str, Any]]]:
        """Return, for each parameter group, the saved groups that its parameters were in."""
        matches = []
        for names in _names_by_group(self.optimizer, self._named_parameters):
            members = set(names)
            matches.append([saved for saved in state["param_groups"] if not members.isdisjoint(saved["params"])])
        return matches

    def _with_changed_hyperparameters(
        self, state: dict[str, Any], saved_groups: Sequence[Sequence[dict[str, Any]]]
    ) -> dict[str, Any]:
        """Return `state` with the task's changes to the hyperparameters, or `state` itself if there are none."""
        changed_keys = set(SCHEDULED_OPTIONS)
        changes: list[str] = []
        for configuration, matches in zip(self._configurations, saved_groups, strict=False):
            for saved in matches:
                options = changed_options(saved[CONFIGURATION_KEY], configuration)
                changed_keys.update(options)
                changes.extend(options.values())
        if changes:
            self._replay_schedule(state, changes[0])
        elif self.scheduler and is_defined_by_code(self.scheduler) and self._schedule_steps == 0:
            self._replay_schedule(state, "lr_scheduler")
            change = changed_rate(state["lr_scheduler"], self.scheduler.state_dict())
            if change is not None:
                changes.append(change)
        if not changes:
            return state

        own = OptimizerStep.state_dict(self)
        groups = []
        for group, matches in zip(own["param_groups"], saved_groups, strict=True):
            merged = dict(group)
            if matches:
                # The other values stay, because some optimizers keep running estimates in their groups.
                kept_keys = matches[0].keys() - changed_keys - {"params", "param_names", CONFIGURATION_KEY}
                merged.update({key: matches[0][key] for key in kept_keys})
                saved_names = {name for saved in matches for name in saved["params"]}
                merged["params"] = sorted(saved_names.intersection(group["params"]))
            else:
                merged["params"] = []
            groups.append(merged)
        for change in dict.fromkeys(changes):
            report_applied_change(change)
        return {**state, "param_groups": groups, "lr_scheduler": own["lr_scheduler"]}

    def _replay_schedule(self, state: Mapping[str, Any], change: str) -> None:
        # Many schedulers compute each learning rate from the last, so only a replay finds the new position.
        if isinstance(self.scheduler, ReduceLROnPlateau):
            for value in state.get("schedule_metrics", [])[len(self._schedule_metrics) :]:
                self.follow_metric(value)
        try:
            while self._schedule_steps < state["schedule_steps"]:
                self._step_schedule()
        except ValueError as error:  # `OneCycleLR` ends
            raise ConfigurationError(
                f"cannot resume after changing {change}: the schedule fails before the checkpoint's step\n  {error}"
            ) from error


def reason_update_needs_all_gradients(task: Task, optimizer: Optimizer | None = None) -> str | None:
    """Return why no parameter can be updated before all gradients are reduced, or None if some can.

    Args:
        optimizer: The task's optimizer. Built if it is needed and not given.
    """
    if task.max_grad_norm is not None:
        return "clipping by the global norm"
    if task.autocast == torch.float16:
        return "the float16 overflow check"
    optimizer = optimizer or task.build_optimizer(task.build_model(0))
    if not is_optimizer_shardable(optimizer, "partial_steps"):
        return f"the step of this {type(optimizer).__name__}"
    return None


def blocked_overlap_warnings(task: Task, lost: str) -> tuple[str, ...]:
    """Return a note for the user if the optimizer step must wait for all gradients, as with clipping, or else `()`.

    `lost` describes the overlap of communication and compute that this prevents.
    """
    reason = reason_update_needs_all_gradients(task)
    if reason is None:
        return ()
    return (f"{reason} needs all gradients, so {lost}; the analytical model ignores this",)


def _local_gradients(parameters: Iterable[Any]) -> list[Tensor]:
    gradients = []
    for parameter in parameters:
        gradient = parameter.grad
        if hasattr(gradient, "to_local"):
            gradients.append(gradient.to_local())
        elif gradient is not None:
            gradients.append(gradient)
    return gradients


def _total_norm(parameters: Iterable[Any]) -> Tensor:
    values = []
    for gradient in _local_gradients(parameters):
        values.append(gradient.coalesce().values() if gradient.is_sparse else gradient)
    return nn.utils.get_total_norm(values)


def _sharding_groups(parameter: Any) -> tuple[dist.ProcessGroup, ...]:
    """Return the process groups across which a DTensor parameter is sharded, or `()` for a plain tensor."""
    groups = []
    for dim, placement in enumerate(getattr(parameter, "placements", ())):
        if not placement.is_replicate():
            groups.append(parameter.device_mesh.get_group(dim))
    return tuple(groups)


def _all_reduce_over_groups(value: Tensor, groups: Iterable[dist.ProcessGroup]) -> Tensor:
    for group in groups:
        if group.size() > 1:
            message = value
            if value.is_cpu and "nccl" in dist.get_backend(group):  # offloaded gradients; NCCL needs GPU memory
                message = value.cuda()
            dist.all_reduce(message, group=group)
            value = message.to(value.device)
    return value


def optimizer_state_by_name(optimizer: Optimizer, parameters: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return `optimizer.state_dict()` with parameter names in place of indices.

    Unlike indices, names do not depend on how the model is split among ranks. The result has the form of
    `torch.distributed.checkpoint.state_dict.get_optimizer_state_dict`. That function is not used because it runs an
    optimizer step if the state is empty.

    Args:
        parameters: The optimizer's parameters (and possibly others), by their name in the original model.
    """
    state = optimizer.state_dict()
    names = []  # `state_dict` numbers the parameters across all groups
    for group_names in _names_by_group(optimizer, parameters):
        names.extend(group_names)
    groups = []
    for group in state["param_groups"]:
        groups.append({**group, "params": [names[index] for index in group["params"]]})
    by_name = {names[index]: values for index, values in state["state"].items()}
    return {**state, "state": by_name, "param_groups": groups}


def load_optimizer_state_by_name(
    optimizer: Optimizer, parameters: Mapping[str, Tensor], state: Mapping[str, Any]
) -> None:
    """Load a state returned by `optimizer_state_by_name`, ignoring the parameters of other ranks.

    Raises:
        ConfigurationError: If the saved optimizer did not train one of this optimizer's parameters.
    """
    saved_groups = {}  # by parameter name
    for group in state["param_groups"]:
        for name in group["params"]:
            saved_groups[name] = group
    indices: dict[str, int] = {}
    groups = []
    for group, names in zip(optimizer.param_groups, _names_by_group(optimizer, parameters), strict=True):
        missing = [name for name in names if name not in saved_groups]
        if missing:
            raise ConfigurationError(
                f"the checkpoint has no optimizer state for the parameter {missing[0]!r}\n"
                "  resume with the model and optimizer that it was saved from"
            )
        if names:
            options = dict(saved_groups[names[0]])
        else:  # all parameters of this group are on other ranks
            options = dict(group)
        options.pop("param_names", None)  # the optimizer keeps its own
        options.pop(CONFIGURATION_KEY, None)
        for name in names:
            indices.setdefault(name, len(indices))
        options["params"] = [indices[name] for name in names]
        groups.append(options)
    by_index = {indices[name]: values for name, values in state["state"].items() if name in indices}
    optimizer.load_state_dict({**state, "state": by_index, "param_groups": groups})


def _names_by_group(optimizer: Optimizer, parameters: Mapping[str, Tensor]) -> list[list[str]]:
    names: dict[int, str] = {}
    for name, parameter in parameters.items():
        names.setdefault(id(parameter), name)  # a tied parameter goes by its first name
    names_by_group = []
    for group in optimizer.param_groups:
        names_by_group.append([names[id(parameter)] for parameter in group["params"]])
    return names_by_group
