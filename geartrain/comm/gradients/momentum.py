"""Momentum correction: each worker applies SGD's momentum before it compresses, so that late values get it too."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from geartrain.comm import host_memory
from geartrain.comm.codecs.base import BucketSpec, at_least_fp32
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.optim.hyperparameters import sgd_momentum


class CompressedMomentum:
    """Compresses each worker's momentum instead of its gradient, without changing the optimizer.

        v_i <- m v_i + g_i,   s <- sum_i compress(v_i),   the optimizer receives  s - m s_previous

    SGD's own recursion turns that difference back into s. Setting its momentum to zero instead would weaken weight
    decay by 1 - m, and rule out Nesterov's form and schedules. Without compression error the difference is the
    gradient, for any m.

    Source: momentum before error feedback is from Zheng, Huang and Kwok, 2019 (arXiv 1905.10936), recalled.

    Args:
        bucket_numel: If given, the state is in host memory, and visits the device in parts of this many values.

    Attributes:
        velocities, sums: v_i and s of each bucket.
    """

    def __init__(self, specs: Sequence[BucketSpec], optimizer: Optimizer, bucket_numel: int | None = None) -> None:
        self._optimizer = optimizer
        self._bucket_numel = bucket_numel
        self.velocities = [self._zeros(spec) for spec in specs]
        self.sums = [self._zeros(spec) for spec in specs]

    def _zeros(self, spec: BucketSpec) -> Tensor:
        if self._bucket_numel is None:
            return zero_momentum(spec)
        return host_memory.host_zeros(spec.numel, at_least_fp32(spec.dtype), spec.device)

    def _update(self, function: Callable[[Tensor, Tensor, float], None], flat: Tensor, state: Tensor) -> None:
        momentum = sgd_momentum(self._optimizer)
        if self._bucket_numel is None:
            function(flat, state, momentum)
            return
        for values, host in host_memory.matching_slices([flat, state], self._bucket_numel):
            with host_memory.on_device(host, flat.device) as loaded:
                function(values, loaded, momentum)
        host_memory.wait_for_copies(flat.device)

    @staticmethod
    def check_optimizer(optimizer: Optimizer) -> None:
        """Raise `IncompatibleComponents` unless the optimizer is SGD with momentum."""
        if not sgd_momentum(optimizer):
            raise _unsupported_optimizer_error(optimizer, "torch.optim.SGD with momentum")

    @torch.no_grad()
    def apply(self, index: int, flat: Tensor) -> None:
        """Replace the gradients of a bucket with their velocity."""
        self._update(apply_momentum, flat, self.velocities[index])

    def undo(self, index: int, flat: Tensor) -> None:
        """Replace the summed velocities of a bucket with what the optimizer receives."""
        self._update(undo_momentum, flat, self.sums[index])

    def rejoin(self, sums: Sequence[Tensor]) -> None:
        """Continue from the members' sums, to which this worker's velocities have not contributed."""
        for velocity, own_sum, shared_sum in zip(self.velocities, self.sums, sums, strict=True):
            velocity.zero_()
            own_sum.copy_(shared_sum)


class MovedMomentum:
    """Takes the momentum out of SGD until `restore`, for sparse codecs, whose `ErrorFeedback` applies and masks it.

    Attributes:
        factor: The optimizer's momentum.

    Raises:
        IncompatibleComponents: Unless the optimizer is plain SGD with one momentum.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        momenta = {float(group.get("momentum") or 0.0) for group in optimizer.param_groups}
        self.factor = min(momenta)
        has_one_momentum = len(momenta) == 1 and 0 < self.factor < 1
        is_variant = any(group.get("nesterov") or group.get("dampening") for group in optimizer.param_groups)
        if not isinstance(optimizer, SGD) or not has_one_momentum or is_variant:
            raise _unsupported_optimizer_error(
                optimizer, "torch.optim.SGD with one momentum in (0, 1), without nesterov and dampening"
            )
        self._optimizer = optimizer
        for group in optimizer.param_groups:
            group["momentum"] = 0.0

    def check_unchanged(self) -> None:
        """Raise `IncompatibleComponents` if the optimizer has momentum again."""
        if any(group["momentum"] for group in self._optimizer.param_groups):
            raise IncompatibleComponents(
                "the optimizer's momentum was set during training, so momentum correction would apply it twice.\n"
                "  use: a constant momentum, as with cycle_momentum=False in OneCycleLR; or momentum_correction=false"
            )

    def restore(self) -> None:
        # `load_state_dict` replaces the groups, so they cannot be kept from the constructor.
        for group in self._optimizer.param_groups:
            group["momentum"] = self.factor


def zero_momentum(spec: BucketSpec) -> Tensor:
    """Return a flat momentum buffer for a bucket, in at least float32."""
    return torch.zeros(spec.numel, dtype=at_least_fp32(spec.dtype), device=spec.device)


def apply_momentum(flat: Tensor, velocity: Tensor, momentum: float) -> None:
    """Update `velocity` with the gradients in `flat`, and copy it to `flat`."""
    torch.add(flat, velocity, alpha=momentum, out=velocity)
    flat.copy_(velocity)


def undo_momentum(flat: Tensor, previous_sum: Tensor, momentum: float) -> None:
    """Subtract from `flat` the momentum that the optimizer will add again, and update `previous_sum`."""
    flat.sub_(previous_sum, alpha=momentum)
    previous_sum.mul_(momentum).add_(flat)  # what `flat` held before, without a temporary


def _unsupported_optimizer_error(optimizer: Optimizer, expected: str) -> IncompatibleComponents:
    return IncompatibleComponents(
        "momentum correction applies the optimizer's momentum before compression, "
        f"which is not possible with this optimizer ({type(optimizer).__name__}).\n"
        f"  use: {expected}; or momentum_correction=false"
    )
