"""What a strategy gives to be put into a training loop that it does not drive: an `Attachment`.

`geartrain.training.attach.hook_dispatch` finds the points of the loop; an attachment says what happens there:

    arrived           a gradient has been accumulated                     inside backward; must not wait
    gradients_ready   the last backward of a step ends                    may wait; clipping comes after it
    before_step       the loop has called optimizer.step()
    step              in its place, for a strategy that owns the step     delayed and sharded updates
    after_step        the optimizer has changed the weights               averaging, gossip

So a method that exchanges gradients fills in the first two (`exchanged` does it for all of them, with an exchange of
the method's own), a method that exchanges weights fills in `after_step`, and a method that decides itself what is
applied, and when, sets `owns_step` and fills in `step`: a hook of an optimizer cannot keep it from stepping, so the
loop gets a facade there.

The same attachment trains a task, driven by `geartrain.training.core.task_worker`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.perf.capture.accounting import repeats
from geartrain.training.core.buckets import Bucket, GradientBuckets, Layout, bucket_layouts, trainable
from geartrain.training.core.context import Context
from geartrain.training.core.stateful import Stateful


@dataclass(frozen=True, eq=False)
class Loop:
    """The loop that a strategy is attached to.

    Attributes:
        model: what is trained; the same on all workers when a strategy sees it.
        optimizer: the loop's own. A strategy that owns the step may step it at any time; the loop itself must not.
        accumulate: how many backwards make a step.
        last: in a backward: whether it is the last of its step; None: the `accumulate`th is.
        share: this worker's weight in the mean over the workers, asked once a step, in its last backward.
        skip_unused: a parameter that no worker used keeps None as its gradient.
        of_task: a task's worker drives the attachment, no program of the user's.
        steady: every backward does the same work, see `Task.steady`.
        again: computes the gradients of this step's samples once more, at the weights that the model has then, and adds
            them to those of the parameters; to be called after backward.
    """

    model: nn.Module
    optimizer: Optimizer
    accumulate: int
    share: Callable[[], float]
    skip_unused: bool
    of_task: bool = False
    steady: bool = False
    again: Callable[[], None] = lambda: None
    last: Callable[[], bool] | None = None

    def is_last(self, backwards: int) -> bool:
        """Whether the running backward, this one since the last exchange, is the last of its step."""
        return backwards >= self.accumulate if self.last is None else self.last()


class Attachment(Stateful):
    """A strategy inside a loop, on one worker: the base of all, in which nothing happens anywhere.

    All state is made in the constructor, at the same point on all workers. Beside model and optimizer a checkpoint has
    the attributes that `saved` names, see `Stateful`.

    Attributes:
        owns_step: the loop gets a facade whose `step()` calls `step`.
        sums_gradients: what is applied is sum_i share_i * g_i on all workers. A task's worker then seeds backward with
            its share, which saves a pass over the gradients, and `loop.share()` is 1.
        applies_late: an update may be pending when a step begins, and is made in forward.
    """

    owns_step: ClassVar[bool] = False
    sums_gradients: ClassVar[bool] = False
    applies_late: ClassVar[bool] = False

    @property
    def hears_arrivals(self) -> bool:
        """Whether `arrived` has to be called; a task's worker sets hooks on parameters only then."""
        return type(self).arrived is not Attachment.arrived

    def flag_nonfinite(self, parameter: nn.Parameter, value: Tensor) -> None:
        """Add a scalar to the first element of this parameter's gradient in the backward that follows.

        So all workers see in the same step that the loss of one is not finite. Asked where `sums_gradients`.
        """
        return

    def step_begins(self) -> None:
        """A task's step begins: what travels from here on hides behind forward, too. Loops of users do not say it."""
        return

    def forward_ended(self, parameter: nn.Parameter) -> None:
        """A task's worker will look at this parameter: apply what is pending for it. Asked where `applies_late`."""
        return

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        """A gradient has been accumulated into `parameter.grad`, in the last backward of a step or an earlier one."""
        return

    def pass_ended(self, weight: float) -> None:
        """One of a task's passes has made its gradients, from its loss times `weight`; see `TaskWorker`."""
        return

    def observe(self, loss: Tensor) -> None:
        """The mean loss over this worker's samples, once a step and before it ends, for methods that follow it.

        A task's worker says it. A loop of a user's says it where the method asks for it:
        `geartrain.attached(optimizer).observe(loss)`.
        """
        return

    def gradients_ready(self) -> None:
        """The last backward of a step is at its end; what is in the `.grad`s afterwards is what the loop sees.

        Called once a step on all workers, also on one whose backward reached no parameter.
        """
        return

    def before_step(self) -> None:
        """The loop steps."""
        return

    def step(self, take: Callable[[], Any]) -> None:
        """In place of the optimizer's step, if `owns_step`; `take()` is the optimizer's own."""
        take()

    def after_step(self) -> None:
        """The loop has stepped."""
        return

    def record(self) -> Mapping[str, float]:
        """What the record of the step that was taken shall hold, by name."""
        return {}

    def apply_pending_updates(self) -> None:
        """Bring the model up to date for a look at it between steps; the loop calls it, on all workers alike."""
        return

    def finish(self) -> None:
        """Drain what is in flight. Called when the loop has ended without an error."""
        return

    def close(self) -> None:
        """Leave no trace. Called once, also after an error."""
        return


class Alone(Attachment):
    """One worker, nobody to exchange with: the loop is as it was."""


class BucketExchange:
    """Makes flat tensors of gradients global, in place. This one leaves them as they are, for one worker."""

    def start(self, flat: Tensor) -> None:
        """Begin with the next one; must not wait where overlap with backward is wanted."""
        return

    def wait(self) -> None:
        """Until all that was started is done."""
        return

    def state_dict(self) -> dict[str, Any]:
        """What it keeps between steps.

        Of its entries "left" is what this worker's gradients have left over, "own" its random stream; all else is the
        same on all workers.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        """End what runs beside."""
        return


def exchanged(
    ctx: Context,
    loop: Loop,
    make: Callable[[Sequence[Layout]], BucketExchange],
    *,
    bucket_size: int | None,
    overlap: bool,
) -> Attachment:
    """A method that makes gradients global bucket by bucket, and leaves the step to the loop.

        g <- exchange(share_i * g_i)

    A user's loop on one worker stays as it is. A task's gradients lie in buckets there too, so that one worker's steps
    take what several workers' take without communication.

    Args:
        make: the method's exchange of these buckets.
        bucket_size: bytes with which a bucket is closed; None: one bucket for all.
        overlap: start a bucket as soon as its gradients are there; otherwise at the end of backward.
    """
    alone = ctx.num_workers == 1
    if alone and not loop.of_task:
        return Alone()
    layouts = bucket_layouts(trainable(loop.model), bucket_size)
    exchange = BucketExchange() if alone else make(layouts)
    return GradientAttachment(loop, layouts, exchange, ctx.workers, overlap=overlap)


class GradientAttachment(Attachment):
    """Gradients are exchanged bucket by bucket, during the last backward of a step or at its end.

    The gradients live in the buckets. Where the loop has set them to None, autograd makes new tensors, which are copied
    into the buckets as they come: the one extra copy.

    Args:
        loop: whose gradients.
        layouts: what lies in which bucket.
        exchange: sums a bucket over the workers.
        workers: the group of the workers, for telling each other what was used.
        overlap: start a bucket as soon as its gradients are there.

    Attributes:
        exchange: the same.
    """

    sums_gradients: ClassVar[bool] = True

    def __init__(
        self,
        loop: Loop,
        layouts: Sequence[Layout],
        exchange: BucketExchange,
        workers: dist.ProcessGroup,
        *,
        overlap: bool,
    ) -> None:
        self._share, self._skip_unused, self._steady = loop.share, loop.skip_unused, loop.steady
        self.exchange, self._workers, self._overlap = exchange, workers, overlap
        self._open, self._weight = False, 1.0
        self._parameters = [parameter for layout in layouts for parameter in layout.parameters]
        before = [parameter.grad for parameter in self._parameters]
        self._buckets = GradientBuckets(layouts, self._start, overlap=False)
        for parameter, gradient in zip(self._parameters, before, strict=True):
            parameter.grad = gradient

    @property
    def hears_arrivals(self) -> bool:
        return self._overlap

    def flag_nonfinite(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._buckets.flag_nonfinite(parameter, value)

    def arrived(self, parameter: nn.Parameter, *, last: bool) -> None:
        if not self._overlap:
            return
        self._buckets.adopt(parameter)
        if last:
            if not self._open:
                self._begin()
            self._buckets.arrived(parameter)

    def gradients_ready(self) -> None:
        self.start_all()
        self.wait_for_all()

    def start_all(self) -> None:
        """Begin to exchange what has not begun."""
        if not self._open:
            self._begin()
        used = [parameter.grad is not None for parameter in self._parameters] if self._skip_unused else ()
        with repeats(self._buckets) if self._steady else nullcontext():
            self._buckets.flush()
        if self._skip_unused:
            self._forget_unused(used)

    def wait_for_all(self) -> None:
        """Until all gradients are global."""
        self.exchange.wait()
        self._open = False

    def _forget_unused(self, used: Sequence[bool]) -> None:
        anywhere = torch.tensor(used, dtype=torch.uint8, device=self._parameters[0].device)
        dist.all_reduce(anywhere, dist.ReduceOp.MAX, group=self._workers)
        for parameter, flag in zip(self._parameters, anywhere.tolist(), strict=True):
            if not flag:
                parameter.grad = None

    def _begin(self) -> None:
        self._open, self._weight = True, self._share()
        self._buckets.open()

    def _start(self, bucket: Bucket) -> None:
        if self._weight != 1:
            bucket.flat.mul_(self._weight)
        self.exchange.start(bucket.flat)

    def state_dict(self) -> dict[str, Any]:
        return {**self.exchange.state_dict(), **super().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.exchange.load_state_dict(state)

    def close(self) -> None:
        self.exchange.close()
