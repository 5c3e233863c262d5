"""Tracks which inputs, layers, random draws and collectives each storage depends on.

Dependencies are the bits of an integer. The low bits are the flags below. Each higher bit stands for one source, such
as a batch. All bits but `MODEL`, and `REPLAYED` on plain data, expire at the end of a training step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor
from torch.nn import Parameter

from geartrain.common.torch_compat.introspection import has_plain_storage, raw_storage, unwrap_local_tensor
from geartrain.common.usercode.stack_frames import SourceLocation
from geartrain.user_scripts.check.recording.records import LossTerm, ScriptStep

MODEL, DATA, EVALUATION, GRADIENT, LOSSY, BATCH_STATISTICS, REPLAYED, REDUCED = (1 << bit for bit in range(8))
_FIRST_SOURCE = REDUCED << 1
ACTIVATION = MODEL | DATA


@dataclass(slots=True)
class StorageDependencyState:
    """The inputs, gradients and communication that the values in one tensor storage depend on.

    Attributes:
        bits: Its dependencies as of training step `step`.
        last_comm: Sequence number of the latest communication that it depends on.
        gradient_use: "consumed" once an optimizer has used it, and "stale" if backward then added to it. Likewise
            "unused" if a step has ended without using it, and "leftover" if backward then added to it.
        unwritten_since: If nothing has written it before the first step, the line that allocated it, in a tuple.
        is_random: Whether it was computed from nothing but random numbers, before the first step.
        loss_terms: For a scalar that the model computed, the reductions that it is a weighted sum of.
        is_trained: Whether an optimizer has stepped it with a gradient.
        distorts_clipping: See `ParameterSnapshot`.
        producer: The operator that last wrote it, apart from copies of an activation.
        multiple_of: Identifies the trained weight that it is a fraction of.
        edit_steps: By offset, the step of the last arithmetic in place on a slice. Any other write clears it.
    """

    step: int = 0
    bits: int = 0
    last_comm: int = 0
    writes: int = 0
    is_parameter: bool = False
    gradient_use: Literal["", "consumed", "stale", "unused", "leftover"] = ""
    unwritten_since: tuple[SourceLocation | None] | None = None
    is_random: bool = False
    loss_terms: tuple[LossTerm, ...] = ()
    is_trained: bool = False
    distorts_clipping: bool = False
    producer: str = ""
    multiple_of: tuple[object, ...] | None = None
    edit_steps: dict[int, int] = field(default_factory=dict)


class TensorDependencyTracker:
    """Holds the current training step and the dependencies of all storages.

    Attributes:
        comm_count: Number of communication operations so far.
        functional_input_bits: Dependencies of the running functional collective, which copies its input unobserved.
        seeded_at: The line that last seeded PyTorch's global generators.
    """

    def __init__(self) -> None:
        self.step = ScriptStep(index=0)
        self.seeded_at: SourceLocation | None = None
        self.comm_count = 0
        self.functional_input_bits = 0
        self._on_trained: dict[int, Callable[[], None]] = {}
        self._trained_bits = 0

    def storage_state_of(self, tensor: Tensor) -> StorageDependencyState:
        """Return the state of the tensor's local storage, or a throwaway state if it has none."""
        local = tensor if type(tensor) is Tensor else unwrap_local_tensor(tensor)
        if not has_plain_storage(local):
            return StorageDependencyState()
        attributes = vars(raw_storage(local))
        state: StorageDependencyState | None = attributes.get("recorder_state")
        if state is None:
            state = attributes["recorder_state"] = StorageDependencyState()
        if state.step != self.step.index:
            state.step = self.step.index
            if state.bits & MODEL:
                state.bits = MODEL
            else:
                state.bits &= REPLAYED
        if type(tensor) is not Tensor and isinstance(tensor, Parameter):
            state.bits = MODEL
            state.is_parameter = True
        return state

    def combined_dependency_mask(self, tensors: Iterable[Tensor]) -> int:
        """Return the union of the dependencies of `tensors`."""
        bits = 0
        for tensor in tensors:
            bits |= self.storage_state_of(tensor).bits
        return bits

    def new_dependency_bit(self, on_trained: Callable[[], None]) -> int:
        """Return a new bit for dependency masks. `on_trained` is called if this step's gradients depend on it."""
        bit = _FIRST_SOURCE << len(self._on_trained)
        self._on_trained[bit] = on_trained
        return bit

    def mark_used_by_gradients(self, bits: int) -> None:
        """Record that this step's gradients depend on `bits`."""
        new_bits = bits & ~self._trained_bits
        self._trained_bits |= bits
        self.step.compressed |= bool(new_bits & LOSSY)
        self.step.batch_statistics |= bool(new_bits & BATCH_STATISTICS)
        while new_bits:
            bit = new_bits & -new_bits
            new_bits ^= bit
            if bit in self._on_trained:
                self._on_trained[bit]()

    def reset_for_next_step(self) -> None:
        """Begin a new step, in which the current dependencies no longer count."""
        self.step = ScriptStep(index=self.step.index + 1)
        self._on_trained = {}
        self._trained_bits = 0
