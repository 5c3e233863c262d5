"""Run a distributed strategy inside an existing training loop."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import TracebackType
from typing import NoReturn

from torch import nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.training.core.batch_weights import ValidatedBatchWeight
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TrainingLoop
from geartrain.training.core.initial_sync import broadcast_initial_state, check_same_configuration
from geartrain.training.core.strategy import Strategy
from geartrain.training.user_loop.attach_compatibility import check_attachable
from geartrain.training.user_loop.fsdp_replicas import attach_to_shards, sharded_replica_context
from geartrain.training.user_loop.hook_dispatch import HookDispatcher
from geartrain.training.user_loop.optimizer_wrapper import innermost_optimizer, unwrap_optimizer
from geartrain.training.user_loop.registry import ATTACHED_LOOPS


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
    """Train `model` across all workers inside a `with` block, without changing the training loop.

        g <- sum_i weight_i * g_i      at the end of backward, before clipping and the step; weight_i = 1 / W

    On entry, worker 0 broadcasts its parameters, buffers and optimizer state. As with DistributedDataParallel, each
    worker loads its own batches and computes the mean loss over them. With gradient accumulation, the loop divides the
    loss by the number of accumulation steps, as it would in a single process.

    Each `optimizer.step()` ends a step in the run record, so the loop should not mark steps itself. In addition to the
    strategy's own communication, entering the block costs one broadcast of the model and two all-gathers of at most 40
    bytes.

    If `fully_shard` has sharded the model over a mesh of only some workers, each such mesh is a replica, and the
    strategy runs between the ranks that hold the same shard. W is then the number of replicas, and only backward passes
    that reduce gradients count as micro-batches.

    Sparse gradients, models or optimizers that already communicate, and optimizers that step during backward are
    rejected. Batch norm statistics are not synchronized.

    Args:
        strategy: An attachable strategy.
        model: Module holding every parameter that the optimizer trains. Its state dict keys do not change.
        optimizer: The loop's optimizer. Its parameter groups, state and names do not change.
        ctx: The context returned by `geartrain.init()`.
        num_microbatches: Backward passes per optimizer step. Only the last one communicates.
        batch_weight: Returns this worker's fraction of the global batch; called once per step, during the last backward
            pass. Use it when local batch sizes differ; the default is 1 / W. The fractions must sum to 1, or `RunError`
            is raised. Adds an 8-byte all-gather per step.
        last_backward: Called once per backward pass; returns whether it is the last of its step. Use it when the number
            of accumulation steps varies, e.g. at the end of an epoch. All workers must return the same value. By
            default every `num_microbatches`-th pass is the last.
        skip_unused: If True, a parameter that no worker used keeps `grad=None`, so the optimizer skips it. Adds an
            all-reduce of one byte per parameter tensor. If False, its gradient is zero.

    Returns:
        A context manager that yields the optimizer to step with: `optimizer` itself, or a wrapper if the strategy
        controls the optimizer step.

    Raises:
        StrategyError: If the strategy, model and optimizer are incompatible.

    Example:
        with attach(parse("ddp"), model, optimizer, ctx) as optimizer:
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_of(model(inputs), targets).backward()
                optimizer.step()
    """
    if not isinstance(strategy, Strategy):
        raise StrategyError(
            f"attach expects a strategy object, got {strategy!r}.\n"
            "  pass one like geartrain.DiLoCo(period=50), or convert a string with geartrain.strategies.parse"
        )
    if batch_weight is not None and not callable(batch_weight):
        raise StrategyError(
            "batch_weight must be a function that returns this worker's fraction of the global batch, "
            f"got {batch_weight!r}.\n"
            "  omit it if all local batches have the same size, or pass batch_weight=lambda: local_size / global_size"
        )

    @contextmanager
    def block(ctx: Context) -> Iterator[Optimizer]:
        replicas = sharded_replica_context(strategy, model, ctx)
        ctx = replicas or ctx
        get_batch_weight = ValidatedBatchWeight(batch_weight, ctx) if batch_weight else lambda: 1 / ctx.num_workers
        user_optimizer = unwrap_optimizer(optimizer)  # an earlier attach block may have wrapped it
        loop = TrainingLoop(
            model=model,
            optimizer=innermost_optimizer(user_optimizer),
            num_microbatches=num_microbatches,
            batch_weight=get_batch_weight,
            skip_unused=skip_unused,
        )
        check_attachable(strategy, loop, ctx, on_shards=replicas is not None)
        check_same_configuration(str(strategy), loop, ctx)
        broadcast_initial_state(loop, ctx)
        dispatcher = HookDispatcher(loop, ctx, last_backward)
        step_hooks = (partial(attach_to_shards, strategy) if replicas else strategy.attach)(
            ctx, dispatcher.strategy_loop
        )
        try:
            optimizer_wrapper = dispatcher.register_hooks(step_hooks)
            if optimizer_wrapper is not None and user_optimizer is not loop.optimizer:
                raise StrategyError(
                    f"{strategy.name} and {type(user_optimizer).__name__} both control when the optimizer steps.\n"
                    "  pass the unwrapped optimizer to attach, or use a strategy like ddp"
                )
            yield optimizer_wrapper or user_optimizer
            step_hooks.finish()
        finally:
            dispatcher.close()
            step_hooks.close()
            _disable_hooks_after_detach(step_hooks)

    return _AttachContextManager(block(ctx))


class _AttachContextManager(AbstractContextManager[Optimizer]):
    """The single-use context manager that `attach` returns.

    It warns if it is never entered, since the workers would then train without synchronizing.
    """

    def __init__(self, block: AbstractContextManager[Optimizer]) -> None:
        self._block = block
        self._entered = False

    def __enter__(self) -> Optimizer:
        if self._entered:
            raise StrategyError("this attach(...) block was already used; call attach(...) again")
        self._entered = True
        return self._block.__enter__()

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return self._block.__exit__(exc_type, error, trace)

    def __del__(self) -> None:
        if not self._entered:
            warnings.warn(
                "attach(...) without `with` does nothing: write `with geartrain.attach(...) as optimizer:` around the "
                "training loop",
                RuntimeWarning,
                stacklevel=2,
            )


def _disable_hooks_after_detach(step_hooks: StepHooks) -> None:
    """Make the user-facing methods of `step_hooks` raise after `with attach(...)` ends, rather than hang or do
    nothing.
    """

    def raise_closed(*args: object) -> NoReturn:
        raise StrategyError("the attach block has ended; call this inside the block")

    for name in ("observe", "apply_pending_updates", "state_dict", "load_state_dict"):
        setattr(step_hooks, name, raise_closed)


def attached(optimizer: Optimizer) -> StepHooks:
    """Return the `StepHooks` of the strategy attached to `optimizer`.

    Include its `state_dict()` in your checkpoints.

    Raises:
        StrategyError: If called outside the `attach` block.
    """
    loop = ATTACHED_LOOPS.find_loop(innermost_optimizer(optimizer))
    if loop is None:
        raise StrategyError("this optimizer is not attached; call this inside the `with attach(...)` block")
    return loop.step_hooks
