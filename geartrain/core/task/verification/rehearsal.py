"""The conditions under which a step is computed for a test.

    PLAIN       as in training. It compiles the model, and shows the loss that training will have
    CONSTANT    for the split test: constant noise, no autocast, and batch norm in evaluation mode
    LOW, HIGH   the same with other constants, for what a step does only by chance, such as mixup
    PORTABLE    for the audit: noise that another node can repeat

A compiled model runs eagerly under all but the first. It would otherwise stay uncompiled for good.
"""

from __future__ import annotations

import enum
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from geartrain.common.sharing import StepSummary
from geartrain.core.model.local_shards import is_dtensor
from geartrain.core.task.own_generators import OwnGenerator, fork_generators
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.verification.constant_draws import constant_draws
from geartrain.core.task.verification.model_state import WrittenState
from geartrain.core.task.verification.noise import USUAL_CONSTANT, ConstantNoise, NoiseMode, PortableNoise
from geartrain.core.task.verification.recorder import StepRecorder
from geartrain.core.task.verification.spill import SavedTensors

_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
_AUTOCAST_DEVICES = ("cpu", "cuda", "mps", "xpu")


class Conditions(enum.Enum):
    """See the module."""

    PLAIN = enum.auto()
    CONSTANT = enum.auto()
    LOW = enum.auto()
    HIGH = enum.auto()
    PORTABLE = enum.auto()


CONSTANTS = {Conditions.CONSTANT: USUAL_CONSTANT, Conditions.LOW: 0.04, Conditions.HIGH: 0.93}


@dataclass(frozen=True, kw_only=True)
class StepOutcome:
    """What a `WatchedStep` has shown.

    Attributes:
        summary: None if it had no gradient.
        denominator: What its loss divides by, if it had only one, and that shows it.
        written: See `WrittenState.restore`.
        written_between_passes: See `WrittenState`.
        has_noise: See `NoiseMode`.
        has_batch_norm: Whether any such layer was called in training mode.
        seconds: See `StepRecorder`. Only under plain conditions is it close to the time of a real step.
        weight: The items that the loop has reported for it. None stands for its samples.
        values: The sums of what the loop has tracked in it, by name.
    """

    summary: StepSummary | None
    denominator: float | None = None
    written: dict[str, tuple[float, ...]] = field(default_factory=dict)
    written_between_passes: str | None = None
    has_noise: bool = False
    has_batch_norm: bool = False
    seconds: float = 0.0
    weight: float | None = None
    values: dict[str, float] = field(default_factory=dict)


class WatchedStep:
    """Applies `conditions` to the calling thread from now until `end`. The caller runs the passes, and no update.

    Args:
        parameters: The trained ones.
        seed: For the global generators of PyTorch, NumPy and Python, which get their states back.
        generators: The script's own, which are treated alike.
        is_extra: Whether the step is not part of the training, so that what it writes into `model` is undone.
        is_paused: See `NoiseMode`.

    Attributes:
        recorder: Give it each loss.
    """

    def __init__(
        self,
        model: nn.Module,
        parameters: Sequence[nn.Parameter],
        conditions: Conditions,
        *,
        seed: int,
        generators: Sequence[OwnGenerator] = (),
        is_extra: bool = True,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._has_batch_norm = False
        constant = CONSTANTS.get(conditions)
        self._noise: NoiseMode = PortableNoise(is_paused) if constant is None else ConstantNoise(is_paused, constant)
        # FSDP replaces a module's parameters in every pass.
        self._state = WrittenState(model, has_parameters=not any(map(is_dtensor, parameters))) if is_extra else None
        if self._state is not None:
            self._noise.on_write = self._state.before_write
        with ExitStack() as stack:
            self.recorder = StepRecorder(parameters)
            stack.callback(self.recorder.close)
            stack.enter_context(fork_rng(seed))
            # A `NoiseMode` replaces what PyTorch's generators give, in a way that any device can repeat.
            generators = [each for each in generators if not isinstance(each.generator, torch.Generator)]
            stack.enter_context(fork_generators(generators, seed))
            if constant is not None:
                stack.enter_context(constant_draws(generators, constant))
                stack.enter_context(_without_autocast())
                self._freeze_batch_norms(model, stack)
            if conditions is not Conditions.PLAIN:
                stack.enter_context(_EAGER.needed())
                if not all(parameter.is_cpu for parameter in parameters):
                    saved = SavedTensors()
                    stack.enter_context(saved.following())
                    self._noise.free_memory = saved.spill
                stack.enter_context(self._noise)
            elif self._state is not None:
                self._state.copy_buffers()
            self._stack = stack.pop_all()

    def _freeze_batch_norms(self, model: nn.Module, stack: ExitStack) -> None:
        """A hook, since the loop may call `train` in every step."""

        def freeze(module: nn.Module, inputs: Any) -> None:
            if module.training:
                self._has_batch_norm = True
                module.training = False
                frozen.append(module)

        def thaw() -> None:
            for module in frozen:
                module.training = True

        frozen: list[nn.Module] = []
        stack.callback(thaw)
        for module in model.modules():
            if isinstance(module, _BATCH_NORMS):
                stack.enter_context(module.register_forward_pre_hook(freeze))

    def note_pass(self) -> None:
        """Call before each backward pass of a step that may have several."""
        if self._state is not None:
            self._state.note_pass()

    @property
    def can_end(self) -> bool:
        """False while a mode is active that the loop has entered since, or in another thread."""
        return self._noise.is_innermost()

    def end(self, *, loss_scale: float = 1.0) -> StepOutcome:
        """Return to the conditions of the training. `loss_scale` is that of a `GradScaler`."""
        self._stack.close()
        denominators = self.recorder.denominators
        return StepOutcome(
            summary=self.recorder.summary(loss_scale=loss_scale, has_16_bits=self._noise.has_16_bits),
            denominator=denominators[0] if len(denominators) == 1 else None,
            written={} if self._state is None else self._state.restore(),
            written_between_passes=None if self._state is None else self._state.written_between_passes,
            has_noise=self._noise.has_noise,
            has_batch_norm=self._has_batch_norm,
            seconds=self.recorder.seconds,
        )


class _SharedSetting:
    """A setting of the whole process, which lasts while any thread needs it. They may end in any order."""

    def __init__(self, apply: Callable[[], AbstractContextManager[Any]]) -> None:
        self._apply = apply
        self._lock = threading.Lock()
        self._undo = ExitStack()
        self.threads: list[threading.Thread] = []

    @contextmanager
    def needed(self) -> Iterator[None]:
        thread = threading.current_thread()
        with self._lock:
            if not self.threads:
                self._undo.enter_context(self._apply())
            self.threads.append(thread)
        try:
            yield
        finally:
            with self._lock:
                self.threads.remove(thread)
                if not self.threads:
                    self._undo.close()


@contextmanager
def _ignoring_autocast_blocks() -> Iterator[None]:
    """Autocast has no switch that outranks the loop's own blocks."""
    set_enabled: Any = torch.set_autocast_enabled

    def keep_disabled(*args: Any) -> None:
        set_enabled(*args[:-1], args[-1] and threading.current_thread() not in _NO_AUTOCAST_BLOCKS.threads)

    torch.set_autocast_enabled = keep_disabled  # type: ignore[assignment]
    try:
        yield
    finally:
        torch.set_autocast_enabled = set_enabled


_NO_AUTOCAST_BLOCKS: _SharedSetting = _SharedSetting(_ignoring_autocast_blocks)
_EAGER = _SharedSetting(lambda: torch.compiler.set_stance("force_eager"))


@contextmanager
def _without_autocast() -> Iterator[None]:
    enabled = [device for device in _AUTOCAST_DEVICES if torch.is_autocast_enabled(device)]
    for device in enabled:
        torch.set_autocast_enabled(device, False)
    try:
        with _NO_AUTOCAST_BLOCKS.needed():
            yield
    finally:
        for device in enabled:
            torch.set_autocast_enabled(device, True)
