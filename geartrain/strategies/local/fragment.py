"""The weights that `local_sgd` exchanges in one round, and the arithmetic of that round.

    pack_changes   delta_i <- theta - w_i,   s_i <- w_i
    (the exchange) delta   <- sum_j p_j * delta_j
    outer_step     theta   <- the outer optimizer's step, with delta as the gradient
    merge          w_i     <- w_i + (1 - a) * (theta - s_i)      "displacement" keeps the steps taken since s_i
                   w_i     <- w_i + (1 - a) * (theta - w_i)      "blend"

Here w_i are the weights of worker i, theta the shared model, and a the `local_weight`. All but w_i is float32 or wider.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from numbers import Number
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.comm.averaging.flat_tensors import FlatTensors, flat_tensors
from geartrain.common.compute_accounting import cache_op_costs
from geartrain.core.optim.hyperparameters import SCHEDULED_OPTIONS
from geartrain.core.optim.optimizer_wrapper import unwrap_optimizer
from geartrain.core.task.optimizer_mode import enter_train_mode
from geartrain.strategies.local.slices import ParameterSlice

OptimizerFactory = Callable[[list[Tensor]], Optimizer]

_SETTINGS = frozenset({"params", "param_names", "weight_decay", *SCHEDULED_OPTIONS})
"""The entries of a parameter group that follow the run's schedule, whichever client trains."""


class Fragment:
    """Parameters that are exchanged together, with their shared model and its outer optimizer.

    Args:
        parameters: Equal on all workers.
        create_optimizer: Returns the outer optimizer of the given tensors. None: the shared model becomes the mean.
        keeps_snapshot: Whether to merge by displacement, which costs one more copy.
        is_elementwise: Whether the outer optimizer may get all parameters as one flat tensor, which saves kernels.
        bucket_numel: For a subclass that keeps its tensors in host memory; see `OffloadedTensors`.

    Attributes:
        theta: The shared model, bitwise equal on all workers.
        buffer: Holds what is sent, and then the result.
        slices: Those whose views are among the parameters.
    """

    slices: Sequence[ParameterSlice] = ()

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        create_optimizer: OptimizerFactory | None,
        *,
        keeps_snapshot: bool,
        is_elementwise: bool = False,
        bucket_numel: int | None = None,
    ) -> None:
        self.theta = flat_tensors(parameters, bucket_numel, at_least_fp32=True)
        self.theta.pack_parameters()
        self.buffer = flat_tensors(parameters, bucket_numel, at_least_fp32=True)
        self.snapshot: FlatTensors | None = None
        if keeps_snapshot:
            self.snapshot = flat_tensors(parameters, bucket_numel, at_least_fp32=True)
        self.optimizer: Optimizer | None = None
        self._create_optimizer = create_optimizer
        self._is_elementwise = is_elementwise
        self._renew_optimizer()

    def _renew_optimizer(self) -> None:
        if self._create_optimizer is None:
            return
        if self._is_elementwise:
            self._outer_tensors = self.theta.flats
            self._outer_gradients = self.buffer.flats
        else:  # some optimizers, such as Adafactor, depend on the model's shapes
            self._outer_tensors = [tensor for _, tensor in self.theta.param_views()]
            self._outer_gradients = [gradient for _, gradient in self.buffer.param_views()]
        self.optimizer = self._create_optimizer(list(self._outer_tensors))

    def share_round_memory(self, larger: Fragment) -> None:
        """Use the `buffer` and `snapshot` of another fragment, whose rounds are never open together with these."""
        self.buffer.share_memory_with(larger.buffer)
        if self.snapshot is not None and larger.snapshot is not None:
            self.snapshot.share_memory_with(larger.snapshot)
        self.load_shared_state_dict(self.shared_state_dict())  # the optimizer has views of the old buffer

    @property
    def messages(self) -> FlatTensors:
        """The tensors that `pack_changes` fills, and that the exchange replaces with their mean."""
        return self.buffer

    @torch.no_grad()
    def pack_changes(self, create_generator: Callable[[], torch.Generator]) -> None:
        """Compute what this worker sends. For random choices, `create_generator` gives all workers the same numbers."""
        dtypes = self.theta.parameter_dtypes
        with cache_op_costs(self, "pack"):
            self.buffer.pack_parameters()
            if self.snapshot is not None:
                self.snapshot.copy_from(self.buffer.flats)
            for theta, weights, dtype in zip(self.theta.flats, self.buffer.flats, dtypes, strict=True):
                # 16-bit weights began as the rounded theta. That rounding is no change that the worker has made.
                torch.sub(theta.to(dtype), weights, out=weights)

    @torch.no_grad()
    def outer_step(self) -> None:
        """Update the shared model with the mean change."""
        if self.optimizer is not None:
            for tensor, gradient in zip(self._outer_tensors, self._outer_gradients, strict=True):
                tensor.grad = gradient  # the last step may have replaced or cleared it
            self.optimizer.step()
            return
        for theta, change in zip(self.theta.flats, self.buffer.flats, strict=True):
            theta.sub_(change)

    @torch.no_grad()
    def merge(self, local_weight: float) -> None:
        """Move this worker's weights toward the shared model."""
        with cache_op_costs(self, "merge", local_weight == 0):
            self._merge(local_weight)

    def _merge(self, local_weight: float) -> None:
        if self.snapshot is not None:
            for theta, snapshot in zip(self.theta.flats, self.snapshot.flats, strict=True):
                torch.sub(theta, snapshot, out=snapshot)
            for parameter, displacement in self.snapshot.param_views():
                parameter.add_(displacement, alpha=1 - local_weight)
        elif local_weight:
            for parameter, theta in self.theta.param_views():
                parameter.lerp_(theta.to(parameter.dtype), 1 - local_weight)
        else:
            self.theta.unpack_parameters()

    def shared_parameters(self) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """Yield each parameter with its value in the shared model, on the parameter's device."""
        return self.theta.param_views()

    def equals_theta(self) -> bool:
        """Return whether this worker's weights are the shared model."""
        return all(torch.equal(parameter, theta.to(parameter.dtype)) for parameter, theta in self.theta.param_views())

    def unmerged_state(self) -> list[Tensor]:
        """Return the tensors that `merge` needs besides the shared model."""
        return [] if self.snapshot is None else self.snapshot.flats

    def own_tensors(self) -> list[Tensor]:
        """Return the tensors that the fragment has allocated, without the outer optimizer's."""
        return [*self.theta.flats, *self.buffer.flats, *self.unmerged_state()]

    def optimizer_tensors(self) -> list[Tensor]:
        """Return the tensors in the outer optimizer's state, without step counts."""
        return outer_state_tensors(self.optimizer)

    def drop_optimizer(self) -> None:
        """Leave the outer step to a server. Call `take_download` in its place."""
        self._create_optimizer = None
        self.optimizer = None

    def take_download(self) -> None:
        """Make the weights that a server has sent the shared model."""
        self.theta.copy_from(self.buffer.flats)

    def restart_from_buffer(self) -> None:
        """Make the weights in `buffer` the shared model and this worker's, and forget the outer optimizer's history."""
        self.theta.copy_from(self.buffer.flats)
        self.theta.unpack_parameters()
        self._renew_optimizer()

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the shared model and the outer optimizer's state."""
        optimizer_state = {}
        if self.optimizer is not None:
            optimizer_state = outer_state_dict(self.optimizer)
        return {"theta": self.theta.flats, "optimizer": optimizer_state}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self.theta.copy_from(state["theta"])
        self._renew_optimizer()  # the state omits the settings that a new optimizer has
        if self.optimizer is not None and state["optimizer"]:  # it is empty if a server took the steps
            load_outer_state_dict(self.optimizer, state["optimizer"])


def outer_state_tensors(optimizer: Optimizer | None) -> list[Tensor]:
    """Return the tensors in an optimizer's state, without step counts."""
    tensors: list[Tensor] = []
    if optimizer is not None:
        for state in optimizer.state.values():
            tensors.extend(value for key, value in state.items() if isinstance(value, Tensor) and key != "step")
    return tensors


def outer_state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return the optimizer's whole state dict, without integer keys.

    Some optimizers keep a step count or a decaying learning rate in their groups. Settings that are still as they were
    given are left out, so that a resumed loop can have another `outer_lr`.
    """
    state_dict = optimizer.state_dict()
    groups = []
    for group in state_dict["param_groups"]:
        changed = {}
        for key, value in group.items():
            is_immutable = isinstance(value, int | float | str | tuple | None)
            is_as_given = is_immutable and key in optimizer.defaults and value == optimizer.defaults[key]
            if key != "params" and not is_as_given:
                changed[key] = value
        groups.append(changed)
    extras = {key: value for key, value in state_dict.items() if key not in ("state", "param_groups")}
    return {"states": _parameter_states(state_dict), "groups": groups, "extras": extras}


def load_outer_state_dict(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Invert `outer_state_dict`."""
    groups = optimizer.state_dict()["param_groups"]
    for group, changed in zip(groups, saved["groups"], strict=True):
        group.update(changed)
    states = {index: state for index, state in enumerate(saved["states"]) if state}
    state_dict = {**saved["extras"], "state": states, "param_groups": groups}
    optimizer.load_state_dict(copy.deepcopy(state_dict))  # the optimizer would keep the caller's tensors


def _parameter_states(state_dict: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the state of each parameter in an optimizer's state dict, as a list."""
    states = []
    for group in state_dict["param_groups"]:
        for index in group["params"]:
            states.append(dict(state_dict["state"].get(index, {})))
    return states


def inner_state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return what the steps of a worker's optimizer have accumulated, without its schedule and without integer keys.

    Besides the state of each parameter, that may be values in the groups, such as Prodigy's step size, or under a name.
    """
    state_dict = optimizer.state_dict()
    groups = []
    for group in state_dict["param_groups"]:
        groups.append({key: group[key] for key in _state_keys(optimizer, group)})
    named = {key: value for key, value in state_dict["state"].items() if isinstance(key, str)}
    return {"states": _parameter_states(state_dict), "groups": groups, "named": named}


def new_inner_state_dict(optimizer: Optimizer) -> dict[str, Any]:
    """Return the `inner_state_dict` with which `optimizer` starts afresh, even if it has already trained."""
    state = inner_state_dict(optimizer)
    if any(state["states"]) and not _starts_with_state(optimizer):
        state["states"] = [{} for _ in state["states"]]
    return copy.deepcopy(state)


def _starts_with_state(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` needs its state for a step, like Adagrad, or has some in its groups, like Prodigy."""
    for group in optimizer.param_groups:
        for key in _state_keys(optimizer, group):
            if isinstance(group[key], Tensor | list) or group[key] != optimizer.defaults.get(key):
                return True
    try:
        return bool(type(unwrap_optimizer(optimizer))([torch.zeros(1, 1, device="cpu")]).state)  # type: ignore[call-arg]
    except Exception:  # it takes other arguments
        return True


def load_inner_state_dict(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Invert `inner_state_dict`."""
    has_state = optimizer.state or any(_state_keys(optimizer, group) for group in optimizer.param_groups)
    if not (has_state or saved["named"] or any(saved["states"]) or any(saved["groups"])):
        return  # as for plain SGD, whose client's round may take less time than loading
    state_dict = optimizer.state_dict()
    for group, saved_group in zip(state_dict["param_groups"], saved["groups"], strict=True):
        for key in _state_keys(optimizer, group):
            del group[key]
        group.update(saved_group)
    states = {index: state for index, state in enumerate(saved["states"]) if state}
    state_dict["state"] = {**states, **saved["named"]}
    optimizer.load_state_dict(copy.deepcopy(state_dict))  # the optimizer would keep the caller's tensors
    enter_train_mode(optimizer)  # a user's loop may have attached it before calling train()


def _state_keys(optimizer: Optimizer, group: dict[str, Any]) -> list[str]:
    """Return the entries of a parameter group that the optimizer's step may write. PyTorch's own write none."""
    if type(unwrap_optimizer(optimizer)).__module__.startswith("torch.optim."):
        return []
    keys = []
    for key, value in group.items():
        if key not in _SETTINGS and isinstance(value, Number | Tensor | list | None):
            keys.append(key)
    return keys


def assign_fragments(numels: Sequence[int], count: int) -> dict[int, list[int]]:
    """Cut a list of tensors into `count` consecutive fragments of about equal size, without splitting a tensor.

    Returns the indices of the tensors in each fragment, by its position. Next to a large tensor, a fragment may
    get none, and is left out.

    Example:
        >>> assign_fragments([10, 10, 50, 10], 4)
        {0: [0, 1], 2: [2], 3: [3]}
    """
    total = max(1, sum(numels))
    fragments: dict[int, list[int]] = {}
    offset = 0
    for index, numel in enumerate(numels):
        middle = offset + numel // 2
        position = min(count * middle // total, count - 1)
        fragments.setdefault(position, []).append(index)
        offset += numel
    return fragments
