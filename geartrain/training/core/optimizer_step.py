"""`OptimizerStep`, which turns reduced gradients into an update for every strategy: clip, step, schedule."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.torch_compat import mark_optimizer_stepped, scale_tensors_in_place
from geartrain.training.core.backward import step_optimizer
from geartrain.training.core.loss_scaler import LossScaler
from geartrain.training.core.named_optimizer_state import load_optimizer_state_by_name, optimizer_state_by_name
from geartrain.training.core.shardability import is_optimizer_shardable, reject_lbfgs
from geartrain.training.task.definition import Task

_CLIP_EPSILON = 1e-6  # as in torch.nn.utils.clip_grad_norm_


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

    Raises:
        StrategyError: If the optimizer needs a closure.
    """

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
        self.optimizer = task.build_optimizer(model) if self.parameters else torch.optim.SGD([{"params": []}])
        reject_lbfgs(self.optimizer)
        self.scheduler = task.build_scheduler(self.optimizer) if self.parameters else None
        mark_optimizer_stepped(self.optimizer)  # the first update may be skipped or deferred
        self.scaler = LossScaler.for_task(task)
        self._lr_scale = lr_scale * task.lr_scale
        self._multiply_learning_rates(self._lr_scale)

    @property
    def loss_scale(self) -> float:
        """The factor to apply to the loss before backward."""
        return self.scaler.scale if self.scaler else 1.0

    @property
    def lr_factor(self) -> float:
        """The current learning rate of the first parameter group divided by its base rate, before scheduling or
        scaling.
        """
        group = self.optimizer.param_groups[0]
        return float(group["lr"] / group.get("max_lr", group["initial_lr"])) if self.scheduler else self._lr_scale

    def replace_parameters(self, replacements: Mapping[nn.Parameter, Sequence[nn.Parameter]]) -> None:
        """Replace each optimizer parameter `p` by the tensors `replacements[p]`, such as its shards, in the same group.

        Parameters that are not in `replacements` are removed from the optimizer.
        """
        for group in self.optimizer.param_groups:
            originals = group["params"]
            if "param_names" in group:
                pairs = zip(originals, group["param_names"], strict=True)
                group["param_names"] = [name for p, name in pairs for _ in replacements.get(p, ())]
            group["params"] = [new for p in originals for new in replacements.get(p, ())]
        self.parameters = [new for parts in replacements.values() for new in parts]
        for parameter in self.optimizer.state.keys() - set(self.parameters):
            del self.optimizer.state[parameter]

    def zero_grad(self) -> None:
        """Set all gradients to None."""
        for parameter in self.parameters:
            parameter.grad = None

    @torch.no_grad()
    def normalize_gradients(self, count: float | Tensor) -> None:
        """Divide the reduced gradients by `count` and the loss scale, and detect a float16 overflow on any shard."""
        divisor = (torch.where(count > 0, count, 1) if isinstance(count, Tensor) else count or 1) * self.loss_scale
        if isinstance(divisor, Tensor) or divisor != 1:
            scale_tensors_in_place(_local_gradients(self.parameters), 1 / divisor)
        if self.scaler:
            norm = self.grad_norm()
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
            factor = (self._task.max_grad_norm / (self.grad_norm() + _CLIP_EPSILON)).clamp(max=1.0)
            scale_tensors_in_place(_local_gradients(self.parameters), factor)

    def update(self) -> None:
        """Step the optimizer, unless the gradients overflowed."""
        if not (self.scaler and self.scaler.overflowed):
            self._step_optimizer()

    def _step_optimizer(self) -> None:
        step_optimizer(self._task, self.optimizer)

    def advance_lr_schedule(self) -> None:
        """Advance the learning rate schedule. Call once for each global batch."""
        if self.scheduler:
            # Some schedulers modify the current rate and others overwrite it, so they must see the unscaled one.
            self._multiply_learning_rates(1 / self._lr_scale)
            self.scheduler.step()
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
        if self._norm_group is None and not any(by_sharding):
            return nn.utils.get_total_norm(_local_gradients(by_sharding.get((), ())))
        device = next((parameter.device for parameter in self._named_parameters.values()), None)
        total = torch.zeros((), dtype=torch.float64, device=device)
        for groups, parameters in by_sharding.items():
            total += _all_reduce_over_groups(
                nn.utils.get_total_norm(_local_gradients(parameters)).to(total).square(), groups
            )
        return _all_reduce_over_groups(total, () if self._norm_group is None else (self._norm_group,)).sqrt()

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state by parameter name, with the extra keys "lr_scheduler" and "loss_scaler"."""
        return {
            **optimizer_state_by_name(self.optimizer, self._named_parameters),
            "lr_scheduler": self.scheduler.state_dict() if self.scheduler else None,
            "loss_scaler": self.scaler.state_dict() if self.scaler else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        load_optimizer_state_by_name(self.optimizer, self._named_parameters, state)
        if self.scheduler:
            self.scheduler.load_state_dict(dict(state["lr_scheduler"]))
        if self.scaler:
            self.scaler.load_state_dict(state["loss_scaler"])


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
    return (
        None if is_optimizer_shardable(optimizer, "partial_steps") else f"the step of this {type(optimizer).__name__}"
    )


def blocked_overlap_warnings(task: Task, lost: str) -> tuple[str, ...]:
    """Return a note for the user if the optimizer step must wait for all gradients, as with clipping, or else `()`.

    `lost` describes the overlap of communication and compute that this prevents.
    """
    reason = reason_update_needs_all_gradients(task)
    return (f"{reason} needs all gradients, so {lost}; the analytical model ignores this",) if reason else ()


def _local_gradients(parameters: Iterable[Any]) -> list[Tensor]:
    gradients = (parameter.grad for parameter in parameters if parameter.grad is not None)
    return [gradient.to_local() if hasattr(gradient, "to_local") else gradient for gradient in gradients]


def _sharding_groups(parameter: Any) -> tuple[dist.ProcessGroup, ...]:
    """Return the process groups across which a DTensor parameter is sharded, or `()` for a plain tensor."""
    placements = enumerate(getattr(parameter, "placements", ()))
    return tuple(parameter.device_mesh.get_group(dim) for dim, placement in placements if not placement.is_replicate())


def _all_reduce_over_groups(value: Tensor, groups: Iterable[dist.ProcessGroup]) -> Tensor:
    for group in groups:
        if group.size() > 1:
            message = value.cuda() if value.is_cpu and dist.get_backend(group) == "nccl" else value
            dist.all_reduce(message, group=group)
            value = message.to(value.device)
    return value
