"""The arithmetic of `fragment.py` for a large model, whose copies live in host memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.comm import host_memory
from geartrain.comm.averaging.flat_tensors import OffloadedTensors
from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.common.op_cost import host_optimizer_step_cost
from geartrain.strategies.local.fragment import Fragment


class OffloadedFragment(Fragment):
    """A `Fragment` with a `bucket_numel`. Slices of its tensors visit the device to be combined with the weights.

    The outer step runs on the CPU. All its inputs are there, and a user's optimizer may need whole tensors.
    After `move_to_devices`, the same code works in place on the device, and the messages stay the same.
    """

    theta: OffloadedTensors
    buffer: OffloadedTensors
    snapshot: OffloadedTensors | None

    def move_to_devices(self) -> None:
        """Move all tensors, and so the outer step, to the parameters' devices. No round may be open."""
        state = self.shared_state_dict()
        self.theta.move_to_devices()
        self.buffer.move_to_devices()
        if self.snapshot is not None:
            self.snapshot.move_to_devices()
        self.load_shared_state_dict(state)  # gives the new tensors an optimizer

    def pack_changes(self, create_generator: Callable[[], torch.Generator]) -> None:
        for weights, theta, change in self.theta.slices(self.buffer):
            # 16-bit weights began as the rounded theta. That rounding is no change that the worker has made.
            initial = host_memory.load(theta, weights.device).to(weights.dtype)
            host_memory.store(change, initial.to(theta.dtype) - weights)
        if self.snapshot is not None:
            self.snapshot.pack_parameters()
        self.theta.wait_for_copies()

    def outer_step(self) -> None:
        with host_memory.working_on_host():
            super().outer_step()
            self._pin_optimizer_state()
        nbytes = sum(flat.nbytes for flat in self.theta.flats)
        state_bytes = sum(tensor.nbytes for tensor in self.optimizer_tensors())
        add_simulated_op_time(host_optimizer_step_cost(nbytes, state_bytes / max(1, nbytes)))

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        super().load_shared_state_dict(state)
        with host_memory.working_on_host():
            self._pin_optimizer_state()

    def _pin_optimizer_state(self) -> None:
        """Move the outer momentum, which the optimizer allocates by itself, to pinned memory on a GPU worker."""
        if self.optimizer is None or not any(parameter.is_cuda for parameter, _ in self.theta.param_views()):
            return
        if not (self._is_elementwise or type(self.optimizer).__module__.startswith("torch.optim.")):
            return  # a user's optimizer may keep views of its state, which a copy would disconnect
        for state in self.optimizer.state.values():
            for key, value in state.items():
                if isinstance(value, Tensor) and value.is_cpu and value.dim() > 0:
                    state[key] = value.pin_memory()  # copies only the first time

    def take_download(self) -> None:
        with host_memory.working_on_host():
            super().take_download()

    def merge(self, local_weight: float) -> None:
        if self.snapshot is not None:
            for weights, theta, snapshot in self.theta.slices(self.snapshot):
                device = weights.device
                weights.add_(
                    host_memory.load(theta, device) - host_memory.load(snapshot, device), alpha=1 - local_weight
                )
        elif local_weight:
            for weights, theta in self.theta.slices():
                weights.lerp_(host_memory.load(theta, weights.device).to(weights.dtype), 1 - local_weight)
        else:
            self.theta.unpack_parameters()
        self.theta.wait_for_copies()

    def shared_parameters(self) -> Iterator[tuple[nn.Parameter, Tensor]]:
        for parameter, theta in self.theta.param_views():
            values = host_memory.load(theta, parameter.device)
            self.theta.wait_for_copies()  # The caller may not ask for the next one.
            yield parameter, values

    def host_tensors(self) -> list[Tensor]:
        """Return the tensors that are in host memory, with the outer optimizer's."""
        snapshots = [] if self.snapshot is None else self.snapshot.flats
        return [*self.theta.flats, *self.buffer.flats, *snapshots, *self.optimizer_tensors()]

    def equals_theta(self) -> bool:
        return all(torch.equal(weights, theta.to(weights)) for weights, theta in self.theta.slices())
