"""PipeSGD: the sum of the last gradients travels while the next ones are computed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.model_average import FlatSum
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.strategies import papers
from geartrain.training.authoring import Attachment, Context, Loop, Needs, Strategy, StrategyError
from geartrain.training.core.buckets import trainable


@dataclass(frozen=True, kw_only=True)
class PipeSGD(Strategy):
    """Synchronous SGD whose gradients are one step late, so that their sum travels during a whole step.

        step t, on worker i, weights x_t, the same everywhere:
            g_i(t)    <- gradient at x_t                          while the sum of g_j(t-1) travels
            x_(t+1)   <- x_t - lr * sum_j p_j * g_j(t-1)          with the optimizer; x_1 = x_0, as nothing has come yet
            sum_j p_j * g_j(t) begins to travel

    so a gradient is applied one step late, at every t, and none is lost: the last one is applied at the end.

    Differs from the paper: workers weigh by their samples, which is the same where all take as many; it compresses what
    travels, too, which is left out; one worker alone is as late as many.

    Costs, per worker and step, for M bytes of gradients on W workers: an all-reduce, with a ring 2 M (W - 1)/W bytes in
    2 (W - 1) messages. Two extra copies of the gradients.

        cycle = max(t_c, A),    t_c a step, A the all-reduce

    Use it if an all-reduce takes about as long as a whole step, so that `synchronous` can hide only a part of it. Do
    not use it with more than half the highest learning rate of SGD, or with much momentum: with gradients one step
    late, lr * curvature must stay below 1. All workers have the same weights after every step. In your own loop, the
    gradients after backward, which you may clip, are the sum of the step before; in the first step there are none, and
    the last update, at the end of the block, is not clipped. A gradient scaler does not work, because its scale belongs
    to another step. Batch-norm statistics stay local to each worker, and parameters without a gradient are updated with
    zero.

    Example:
        >>> str(PipeSGD())
        'pipe_sgd'
    """

    name = "pipe_sgd"
    paper = papers.PIPE_SGD
    effect = "late"
    plain_alone = False
    needs = Needs(attachable=True)
    on_resize = "equal"

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return _PipeSGD(ctx, loop)

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        compute = cost_terms.slowest(workload, place, batch, model, buckets=False)
        # Copy into a flat tensor and out of the other one, tensor by tensor.
        copying = cost_terms.passes_time(place, 4, 2 * len(workload.parameters), workload, model)
        # Between two sums, so nothing hides behind it.
        weighing = cost_terms.passes_time(place, 2, 1, workload, model) if place.num_workers > 1 else 0.0
        step = compute.gradient + compute.update + copying
        seconds, sent = cost_terms.native_all_reduce(place, workload.num_parameters, workload)
        exposed = max(0.0, seconds - step)
        return Cost(
            compute=step + weighing,
            exposed_communication=exposed,
            hidden_communication=seconds - exposed,
            sent=sent,
            memory=cost_terms.worker_memory(
                workload, compute.samples, gradients="fresh", travelling=2 * workload.gradient_bytes
            ),
        )


class _PipeSGD(Attachment):
    """Attributes: owns_step, as the last sum is applied after the loop, when no hook may see it."""

    owns_step = True

    def __init__(self, ctx: Context, loop: Loop) -> None:
        if loop.skip_unused:
            raise StrategyError("pipe_sgd gives parameters that no rank used a gradient of zero; leave out skip_unused")
        self._loop, self._parameters = loop, trainable(loop.model)
        self._sent, self._next = FlatSum(ctx, self._parameters), FlatSum(ctx, self._parameters)
        self._in_flight = False

    def gradients_ready(self) -> None:
        self._next.pack_gradients()
        self._sent.wait()
        self._next.start(self._loop.share(), self._next.pack_gradients)
        self._arrive()
        self._sent, self._next, self._in_flight = self._next, self._sent, True

    def _arrive(self) -> None:
        """What has been summed becomes the gradients; before the first sum there are none."""
        if self._in_flight:
            self._sent.unpack_gradients()
        else:
            for parameter in self._parameters:
                parameter.grad = None

    def finish(self) -> None:
        """Apply what is in flight."""
        if self._in_flight:
            self._sent.wait()
            self._arrive()
            self._in_flight = False
            self._loop.optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        self._sent.wait()
        return {"sum": self._sent.flats if self._in_flight else None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._in_flight = state["sum"] is not None
        if self._in_flight:
            self._sent.fill(state["sum"])
