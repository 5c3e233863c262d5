"""`attach`: a strategy inside an unchanged training loop."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType
from typing import NoReturn

from torch import nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.training.attach.active import LOOPS
from geartrain.training.attach.compatibility import check_fits
from geartrain.training.attach.hook_dispatch import LoopPoints
from geartrain.training.attach.optimizer_wrapper import behind_facade, stepping
from geartrain.training.core.batch_weights import BatchWeights
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Attachment, Loop
from geartrain.training.core.initial_sync import check_same, share_first
from geartrain.training.core.strategy import Strategy


def attach(
    strategy: Strategy,
    model: nn.Module,
    optimizer: Optimizer,
    ctx: Context,
    *,
    num_microbatches: int = 1,
    batch_weight: Callable[[], float] | None = None,
    skip_unused: bool = False,
    last_backward: Callable[[], bool] | None = None,
) -> AbstractContextManager[Optimizer]:
    """Let the workers train `model` together inside a `with` block; the loop in it stays as it is.

        g <- sum_i weight_i * g_i      at the end of backward, before clipping and the step; weight_i = 1 / W

    Weights and buffers of all workers, and what the optimizer keeps, become those of worker 0 at the start. Each worker
    takes batches of its own, and its loss is a mean over them, as with DistributedDataParallel. With several backwards
    to a step the loop divides the loss by their number, as it would alone.

    Args:
        strategy: one that is attachable.
        model: with all parameters that the optimizer trains; the names in its state_dict stay.
        optimizer: the loop's own; its groups, state and names stay.
        ctx: from `geartrain.init()`.
        accumulate: how many backwards make a step; only the last of them exchanges.
        batch_weight: this worker's share of the global batch, asked once a step, in its last backward. The shares of a
            step add up to 1, or a RunError says what they are. Wanted where local batches differ in size: 1 / W weighs
            them alike. Costs a gather of 8 bytes in each step.
        last_backward: asked once in each backward: whether it is the last of its step. Wanted where the number of
            backwards changes, as in the last step of an epoch; all workers must answer alike. By default, the
            `accumulate`th is.
        skip_unused: a parameter that no worker used in a step keeps None as its gradient, so that the optimizer leaves
            it alone, at the price of an all-reduce of a byte per parameter tensor; otherwise its gradient is zero.

    The block gives the optimizer to step with: the loop's own, or one that shows it, for strategies that own the step.

    Costs what the strategy costs in each step, and once a broadcast of the model and two gathers of 40 bytes at most.
    Each `optimizer.step()` ends a step of the record, so such a loop does not mark steps itself.

    Not for: sparse gradients, a model or optimizer that exchanges already, an optimizer that steps inside backward; all
    are refused. Batch-norm statistics stay local.

    Example:
        with attach(parse("synchronous"), model, optimizer, ctx) as optimizer:
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_of(model(inputs), targets).backward()
                optimizer.step()

    Raises StrategyError where they do not fit.
    """

    if batch_weight is not None and not callable(batch_weight):
        raise StrategyError(
            f"batch_weight is a function that gives this worker's share of a batch, and not {batch_weight!r}.\n"
            "  leave it out where all batches have the same size, or write batch_weight=lambda: mine / all_of_them"
        )

    @contextmanager
    def block() -> Iterator[Optimizer]:
        share = BatchWeights(batch_weight, ctx) if batch_weight else lambda: 1 / ctx.num_workers
        given = behind_facade(optimizer)  # of a block before this one
        loop = Loop(model, stepping(given), num_microbatches, share, skip_unused, last=last_backward)
        check_fits(strategy, loop, ctx)
        check_same(str(strategy), loop, ctx)
        share_first(loop, ctx)
        points = LoopPoints(loop, ctx)
        attachment = strategy.attach(ctx, points.shown)
        try:
            stepper = points.open(attachment)
            if stepper is not None and given is not loop.optimizer:
                raise StrategyError(
                    f"{strategy.name} decides itself when to step, and so does {type(given).__name__}.\n"
                    "  give attach the original optimizer without its wrapper, or use a strategy like synchronous"
                )
            yield stepper or given
            attachment.finish()
        finally:
            points.close()
            attachment.close()
            _forbid_use(attachment)

    return _Block(block())


class _Block(AbstractContextManager[Optimizer]):
    """Opens once. One that is never opened says so: without `with`, every worker would train alone."""

    def __init__(self, block: AbstractContextManager[Optimizer]) -> None:
        self._block, self._entered = block, False

    def __enter__(self) -> Optimizer:
        if self._entered:
            raise StrategyError("this attach(...) block has been used already; call attach(...) again")
        self._entered = True
        return self._block.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return self._block.__exit__(kind, error, trace)

    def __del__(self) -> None:
        if not self._entered:
            warnings.warn(
                "attach(...) without `with` does nothing: write `with geartrain.attach(...) as optimizer:` around the "
                "training loop",
                RuntimeWarning,
                stacklevel=2,
            )


def _forbid_use(attachment: Attachment) -> None:
    """What a loop may ask of a running strategy would do nothing, or wait for nobody, once it is closed."""

    def closed(*args: object) -> NoReturn:
        raise StrategyError("the attach block has ended; ask inside the block")

    for name in ("observe", "apply_pending_updates", "state_dict", "load_state_dict"):
        setattr(attachment, name, closed)


def attached(optimizer: Optimizer) -> Attachment:
    """The running strategy behind an attached optimizer; its `state_dict()` belongs into a checkpoint."""
    loop = LOOPS.of(stepping(optimizer))
    if loop is None:
        raise StrategyError("this optimizer is not attached; ask inside the `with attach(...)` block")
    return loop.attachment
