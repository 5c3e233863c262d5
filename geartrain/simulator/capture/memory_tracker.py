"""Tracking of a step's memory, excluding parameters and optimizer state.

The step runs on the meta device, and each operator's outputs count until their storage is freed. Running at two batch
sizes gives a linear fit after each operator, and thus the peak memory for any batch size.

Workspace that a kernel allocates and frees internally is not a tensor and is not tracked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from geartrain.common.torch_compat import in_backward
from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.simulator.workload.spec import LinearInBatchSize, PeakMemory, StepMemory
from geartrain.simulator.workload.transforms import upper_envelope


def fit_step_memory(
    small: StepMemoryTracker, large: StepMemoryTracker, batches: tuple[int, int], update: int
) -> StepMemory:
    """Return the peak memory of each phase of a step as a function of the batch size.

    Args:
        small, large: The step tracked at two batch sizes.
        batches: The two batch sizes.
        update: Size of the optimizer's temporaries in bytes.
    """

    return StepMemory(
        buffers=small.buffers,
        forward=upper_envelope(fit_live_bytes(small.forward, large.forward, batches)),
        backward_fresh=upper_envelope(fit_live_bytes(small.backward_fresh, large.backward_fresh, batches)),
        backward_kept=upper_envelope(fit_live_bytes(small.backward_kept, large.backward_kept, batches)),
        update=update,
    )


def fit_live_bytes(small_bytes: Sequence[int], large_bytes: Sequence[int], batches: tuple[int, int]) -> PeakMemory:
    """Return the live bytes after each operator as a function of the batch size, given those at two sizes."""
    if len(small_bytes) != len(large_bytes):  # the two batch sizes ran different operators
        small_bytes = [max(small_bytes, default=0)]
        large_bytes = [max(large_bytes, default=0)]
    return tuple(_fit_bytes_to_batch_size(*pair, batches) for pair in zip(small_bytes, large_bytes, strict=True))


class StepMemoryTracker(AllocationTracker):
    """Dispatch mode that records the live bytes after each operator of one training step.

    Args:
        module: Model on the meta device.
        on_sample: Called with the live bytes after each operator, excluding finished gradients.

    Attributes:
        buffers: Bytes of the module's buffers and frozen parameters.
        forward: Live bytes during the forward pass.
        backward_fresh: Live bytes during the backward pass, including finished gradients.
        backward_kept: The same without finished gradients, as if they were moved to preallocated buffers.
    """

    def __init__(self, module: nn.Module, on_sample: Callable[[int], None] = lambda nbytes: None) -> None:
        super().__init__()
        self._on_sample = on_sample
        trained = [p for p in module.parameters() if p.requires_grad]
        frozen = [p for p in module.parameters() if not p.requires_grad]
        self.buffers = sum(tensor.nbytes for tensor in (*frozen, *module.buffers()))
        self.forward: list[int] = []
        self.backward_fresh: list[int] = []
        self.backward_kept: list[int] = []
        self._gradients = 0
        self._in_backward = False
        self._batch: list[Any] = []  # made before the module runs; lives as long as the step
        self._before_forward = True
        self._hooks = [p.register_post_accumulate_grad_hook(self._on_grad_ready) for p in trained]
        self._hooks.append(module.register_forward_pre_hook(self._on_forward))

    def begin_backward(self) -> None:
        """Attribute subsequent operators to the backward pass."""
        self._in_backward = True

    def close(self) -> None:
        """Stop tracking memory: remove the hooks from the model and drop the references to the input batch."""
        self._batch.clear()
        for hook in self._hooks:
            hook.remove()

    def _on_forward(self, module: nn.Module, inputs: Any) -> None:
        self._before_forward = False

    def _on_grad_ready(self, parameter: Any) -> None:
        self._gradients += parameter.grad.nbytes

    def after_op(self, output: Any) -> None:
        if self._before_forward:
            self._batch.append(output)
        if not self._in_backward:
            self.forward.append(self.live_bytes)
            self._on_sample(self.live_bytes)
        elif in_backward():  # otherwise autograd is adding two gradients, which is in place when not traced
            self.backward_fresh.append(self.live_bytes)
            self.backward_kept.append(self.live_bytes - self._gradients)
            self._on_sample(self.live_bytes - self._gradients)


# --- lines ------------------------------------------------------------------------------------------------------------


def _fit_bytes_to_batch_size(small_bytes: int, large_bytes: int, batches: tuple[int, int]) -> LinearInBatchSize:
    slope = (large_bytes - small_bytes) / (batches[1] - batches[0])
    return small_bytes - batches[0] * slope, slope
