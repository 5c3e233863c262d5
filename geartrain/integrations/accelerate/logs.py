"""Makes the values of `accelerator.log` cover all nodes, although the script has seen only its own batches.

Each pass has some *terms*: the loss, and the other new scalar tensors of the function that calls `backward`. Their sums
travel with the rounds. If a logged number equals a term, or its sum over the last steps divided by a usual count, it is
replaced by the same expression of the job's terms. Anything else, such as a learning rate, stays.
Between two epochs, the same holds for the sums in the loop's variables, which scripts print.
"""

from __future__ import annotations

import math
import weakref
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Any

from torch import Tensor

from geartrain.attach.job import AttachedJob
from geartrain.common.sharing import Weighting
from geartrain.common.torch_compat.autograd_graph import loss_denominator
from geartrain.integrations.accelerate.loop_frame import read_scalar_tensors

_LOSS = "the loss"
_WEIGHT_PREFIX = "weight of "
_MAX_TERMS = 12
_MAX_UNREAD_STEPS = 64  # reading waits for the device
_TOLERANCE = 2e-5  # of a long sum in 32 bits
_CONSTANT_TOLERANCE = 1e-6  # a constant may equal the mean of a tensor that was made from it

_Form = tuple[str, str, str]
"""How a script has computed a value: the names of a term, a window and a divisor."""


@dataclass(kw_only=True)
class _Window:
    """Some consecutive steps.

    Attributes:
        own: The sum of each term in the script's `passes`.
        job: The same for the `batches` that it would have had alone.
        is_shared: Whether those differ.
    """

    own: dict[str, float] = field(default_factory=partial(defaultdict, float))
    job: dict[str, float] = field(default_factory=partial(defaultdict, float))
    passes: int = 0
    batches: int = 0
    steps: int = 0
    is_shared: bool = False

    def add(self, other: _Window) -> None:
        for term in other.own:
            self.own[term] += other.own[term]
            self.job[term] += other.job[term]
        self.passes += other.passes
        self.batches += other.batches
        self.steps += other.steps
        self.is_shared |= other.is_shared


@dataclass(frozen=True, kw_only=True)
class _UnreadStep:
    """One whose terms are still on the device. With look-ahead, `committed` has the sums of the step before it."""

    passes: list[dict[str, Tensor]]
    committed: dict[str, float]
    batches: int
    is_shared: bool

    def read(self) -> _Window:
        window = _Window(passes=len(self.passes), batches=self.batches, steps=1, is_shared=self.is_shared)
        for terms in self.passes:
            for term, value in terms.items():
                window.own[term] += float(value)
        for term, total in window.own.items():
            weight = self.committed.get(_WEIGHT_PREFIX + term) if self.is_shared else None
            window.job[term] = self.batches * (self.committed[term] / weight if weight else total / window.passes)
        return window


class LoggedValues:
    """Follows the passes of one loop from its first on."""

    def __init__(self, accelerator: Any, loader: Any) -> None:
        self._accelerator = accelerator
        self._loader = loader
        self._job: AttachedJob | None = None
        self._variables: dict[str, weakref.ref[Tensor]] = {}  # at the last pass
        self._passes: list[dict[str, Tensor]] = []  # of the open step, and of void iterations before it
        self._step_losses: list[tuple[Tensor, float]] = []  # weighted, each with its weight
        self._unread: list[_UnreadStep] = []
        self._last_terms: dict[str, Tensor] = {}
        self._step = _Window()
        self._epoch = _Window()
        self._is_new_epoch = False
        self._all = _Window()
        self._since_log: dict[str, _Window] = {}
        self._forms: dict[str, set[_Form]] = {}  # that have explained all values of a name

    def connect(self, job: AttachedJob) -> None:
        """The following passes are shares of the steps of `job`."""
        self._job = job

    # --- collecting ---

    def begin_epoch(self) -> None:
        """Call before the script gets the first batch of an epoch. It may only look at it."""
        self._is_new_epoch = True

    def add_pass(self, loss: Tensor, caller: FrameType, *, ends_step: bool) -> None:
        """Call before `backward`, which sends the terms if it ends a step."""
        job = self._job
        is_sent = job is not None and job.elastic is not None and not job.driver.dispatcher.shield.is_void
        if loss.numel() != 1:
            return
        if self._is_new_epoch:
            self._is_new_epoch = False
            self._read_steps()
            self._epoch = _Window()
        terms = self._find_terms(loss, caller)
        self._passes.append(terms)
        self._last_terms = terms
        if job is not None and is_sent:
            self._send(job, terms, loss, ends_step=ends_step)

    def _find_terms(self, loss: Tensor, caller: FrameType) -> dict[str, Tensor]:
        scalars = {name: value for name, value in read_scalar_tensors(caller).items() if value is not loss}
        earlier, self._variables = self._variables, {name: weakref.ref(value) for name, value in scalars.items()}
        new = [(name, value) for name, value in scalars.items() if name not in earlier or earlier[name]() is not value]
        terms = [(_LOSS, loss), *sorted(new)[:_MAX_TERMS]]
        return {name: value.detach().float().reshape(()).clone() for name, value in terms}

    def _send(self, job: AttachedJob, terms: Mapping[str, Tensor], loss: Tensor, *, ends_step: bool) -> None:
        step = job.driver.progress.open_step
        assert job.elastic is not None and step is not None, "the loop has a batch of the job"
        weight = factor = job.driver.progress.batch_weight
        if weight:  # otherwise the batch only fills the step
            is_part = not step.work.is_whole and job.elastic.verifier is not None
            weighting = job.elastic.verifier.weighting if is_part and job.elastic.verifier else Weighting.SAMPLES
            if weighting is Weighting.DENOMINATOR and (count := loss_denominator(loss)) is not None:
                weight = factor = count
            elif weighting is Weighting.SUM:
                factor = 1 / len(step.work.batches)
            sums = {term: factor * value if weight else 0 * value.nan_to_num() for term, value in terms.items()}
            if job.ctx.elastic is not None and not job.ctx.elastic.is_solo:  # reading them would wait for the device
                job.elastic.metrics.add_sums({**sums, **{_WEIGHT_PREFIX + term: weight for term in terms}})
            self._step_losses.append((sums[_LOSS], weight))
        if ends_step:
            losses, self._step_losses = self._step_losses, []
            if total_weight := sum(weight for _, weight in losses):
                job.observe(sum(each for each, _ in losses) / total_weight)  # type: ignore[arg-type]

    def end_step(self) -> None:
        """Call after the last backward pass of a step that is not void."""
        job = self._job
        committed = {} if job is None or job.elastic is None else job.elastic.metrics.take_sums()
        passes, self._passes = self._passes, []
        if not passes:
            return
        batches = len(passes)
        is_shared = False
        if job is not None and (step := job.driver.progress.open_step) is not None:
            batches = len(step.work.batches)
            is_shared = len(passes) != batches or step.work.num_samples != step.work.num_job_samples
        self._unread.append(_UnreadStep(passes=passes, committed=committed, batches=batches, is_shared=is_shared))
        if len(self._unread) == _MAX_UNREAD_STEPS:
            self._read_steps()

    def _read_steps(self) -> None:
        for step in self._unread:
            self._step = step.read()
            for window in (self._epoch, self._all, *self._since_log.values()):
                window.add(self._step)
        self._unread = []

    # --- correcting ---

    def correct(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return what the script would have logged alone. Within a step, the other nodes' terms are not known yet."""
        if self._passes:
            return dict(values)
        self._read_steps()
        return {name: self._correct(name, value) for name, value in values.items()}

    def correct_sums(self, variables: Mapping[str, Any], counters: Collection[str]) -> dict[str, Any]:
        """After an epoch, return the job's values for the variables that have summed a term or counted the batches."""
        self._read_steps()
        epoch = self._epoch
        if self._passes or not epoch.is_shared or epoch.steps < 2:
            return {}
        corrected: dict[str, Any] = {}
        for name, value in variables.items():
            if type(value) is int:
                if name in counters and epoch.passes - value in (0, 1):
                    corrected[name] = value + epoch.batches - epoch.passes
            elif number := value.item() if isinstance(value, Tensor) else value:
                forms = self._explain(number, {"epoch": epoch, "all": self._all})
                result = next((each for (_, window, _), each in forms if window != "step"), None)
                if result is not None and not math.isclose(result, number, rel_tol=_CONSTANT_TOLERANCE):
                    corrected[name] = value.new_tensor(result) if isinstance(value, Tensor) else result
        return corrected

    def _correct(self, name: str, value: Any) -> Any:
        if not (isinstance(value, float) or (getattr(value, "shape", None) == () and hasattr(value, "item"))):
            return value
        number = value.item() if hasattr(value, "item") else value
        if not isinstance(number, float) or number == 0:
            return value
        windows = {"step": self._step, "log": self._since_log.get(name, self._all), "epoch": self._epoch}
        windows["all"] = self._all
        self._since_log[name] = _Window()
        found = dict(self._explain(number, windows))
        # After a share of one batch, a sum looks like a mean. Earlier values tell them apart.
        forms = [form for form in found if form in self._forms.get(name, ())] or list(found)
        if not forms:
            return value
        self._forms[name] = set(forms)
        return found[forms[0]] if windows[forms[0][1]].is_shared else value

    def _explain(self, value: float, windows: Mapping[str, _Window]) -> Iterator[tuple[_Form, float]]:
        """Yield each form that gives `value`, with its result for the job."""
        for name, window in windows.items():
            for term, total in window.own.items():
                for divisor, (own_count, job_count) in self._divisors(window).items():
                    if math.isclose(value * own_count, total, rel_tol=_TOLERANCE):
                        yield (term, name, divisor), window.job[term] / job_count
        for term, last in self._last_terms.items():
            if term in self._step.job and math.isclose(value, float(last), rel_tol=_TOLERANCE):
                yield (term, "step", "last"), self._step.job[term] / self._step.batches

    def _divisors(self, window: _Window) -> dict[str, tuple[int, int]]:
        """Return the counts by which scripts divide sums, each as this one has it now and as it would alone."""
        accumulation = self._accelerator.gradient_accumulation_steps
        counts = {"batches": window.batches, "accumulation": accumulation, "steps": window.steps, "one": 1}
        if hasattr(self._loader.dataset, "__len__"):
            counts["loader"] = len(self._loader)
        return {"passes": (window.passes, window.batches)} | {name: (each, each) for name, each in counts.items()}
