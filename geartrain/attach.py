"""Run a distributed strategy inside an existing training loop."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType
from typing import Any

from torch import nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.training.core.backward import optimizer_parameters
from geartrain.training.core.batch_weights import ValidatedBatchWeight
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.elastic import unsupported_strategy_error
from geartrain.training.core.hooks import TrainingLoop, hint_if_slow
from geartrain.training.core.initial_sync import broadcast_initial_state, check_same_configuration
from geartrain.training.core.shardability import reject_lbfgs
from geartrain.training.core.strategy import Requirements, Strategy
from geartrain.training.user_loop.attached_strategy import AttachedStrategy
from geartrain.training.user_loop.choice import ChoosesStrategy
from geartrain.training.user_loop.elastic_loop import ElasticUserLoop
from geartrain.training.user_loop.fsdp_replicas import attach_to_shards, sharded_replica_context
from geartrain.training.user_loop.hook_dispatch import HookDispatcher
from geartrain.training.user_loop.optimizer_wrapper import innermost_optimizer, unwrap_optimizer
from geartrain.training.user_loop.registry import ATTACHED_LOOPS
from geartrain.training.user_loop.wrappers import check_model_not_distributed, check_optimizer_not_distributed

_HINT_PATIENCE_SECONDS = 5.0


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

    With every strategy, gradients are final after `backward()`, and weights after `step()`.

    On entry, worker 0 broadcasts its parameters, buffers and optimizer state. As with DistributedDataParallel, each
    worker loads its own batches and computes the mean loss over them. With gradient accumulation, the loop divides the
    loss by the number of accumulation steps, as it would in a single process.

    Each `optimizer.step()` ends a step in the run record, so the loop should not mark steps itself. In addition to the
    strategy's own communication, entering the block costs one broadcast of the model and two all-gathers of at most 40
    bytes.

    If `fully_shard` has sharded the model over a mesh of only some workers, each such mesh is a replica, and the
    strategy runs between the ranks that hold the same shard. W is then the number of replicas, and only backward passes
    that reduce gradients count as micro-batches.

    After `init(join=...)`, the strategy also exchanges with the workers of the other nodes. The loop should then
    run until `attached(optimizer).step` is its number of steps, because a node that joins skips the earlier ones.
    So must a loop whose strategy has `period_seconds`, with which a slow worker skips steps.

    Models or optimizers that already communicate, and optimizers that step during backward are rejected. Of the
    strategies that exchange gradients, only `ddp` accepts sparse ones. Batch norm statistics are not synchronized.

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
    def block(ctx: Context, prepared: Strategy) -> Iterator[Optimizer]:
        replicas = sharded_replica_context(strategy, model, ctx)
        ctx = replicas or ctx

        def equal_batch_weight() -> float:
            return 1 / ctx.num_workers

        get_batch_weight: Callable[[], float] = equal_batch_weight
        if batch_weight is not None:
            get_batch_weight = ValidatedBatchWeight(batch_weight, ctx)
        user_optimizer = unwrap_optimizer(optimizer)  # an earlier attach block may have wrapped it
        loop = TrainingLoop(
            model=model,
            optimizer=innermost_optimizer(user_optimizer),
            num_microbatches=num_microbatches,
            batch_weight=get_batch_weight,
            skip_unused=skip_unused,
        )
        _check_attachable(strategy, loop, ctx, on_shards=replicas is not None)
        check_same_configuration(str(strategy), loop, ctx)
        broadcast_initial_state(loop, ctx)
        dispatcher = HookDispatcher(loop, ctx, last_backward)
        if replicas is None:
            step_hooks = prepared.attach(ctx, dispatcher.strategy_loop)
            hint_if_slow(strategy, step_hooks, ctx, model, _HINT_PATIENCE_SECONDS)
        else:
            step_hooks = attach_to_shards(prepared, ctx, dispatcher.strategy_loop)

        def get_strategy() -> Strategy | None:
            return step_hooks.chosen if isinstance(step_hooks, ChoosesStrategy) else strategy

        elastic_loop = None
        if ctx.elastic is not None:
            elastic_loop = ElasticUserLoop(ctx.elastic, model, loop.optimizer, get_strategy)
        try:
            dispatcher.register_hooks(step_hooks, user_optimizer, elastic_loop)
            if ctx.elastic is not None and get_strategy() and not ctx.elastic.has_membership:
                raise unsupported_strategy_error(strategy)
            if step_hooks.owns_step and user_optimizer is not loop.optimizer:
                raise StrategyError(
                    f"{strategy.name} and {type(user_optimizer).__name__} both control when the optimizer steps.\n"
                    "  pass the unwrapped optimizer to attach, or use a strategy like ddp"
                )
            yield dispatcher.optimizer_wrapper or user_optimizer
            dispatcher.loaded_weights.notify_strategy()
            if dispatcher.skipper is not None:
                dispatcher.skipper.finish()
            # Not after an error: it may wait for workers that have failed.
            if elastic_loop is None:
                step_hooks.finish()
            else:
                elastic_loop.finish(step_hooks.finish)
        finally:
            if elastic_loop is not None:
                elastic_loop.close()
            dispatcher.close()
            step_hooks.close()

    @contextmanager
    def block_with_prepared_model() -> Iterator[Optimizer]:
        with strategy.prepare_user_model(model) as prepared, block(ctx, prepared) as stepped_optimizer:
            yield stepped_optimizer

    return _AttachContextManager(block_with_prepared_model())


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


def attached(optimizer: Optimizer) -> AttachedStrategy:
    """Return the strategy that is attached to `optimizer`.

    Include its `state_dict()` in your checkpoints.

    Raises:
        StrategyError: If called outside the `attach` block.
    """
    loop = ATTACHED_LOOPS.find_loop(innermost_optimizer(optimizer))
    if loop is None:
        raise StrategyError("this optimizer is not attached; call this inside the `with attach(...)` block")
    return loop.attached_strategy


def _check_attachable(strategy: Strategy, loop: TrainingLoop, ctx: Context, *, on_shards: bool = False) -> None:
    """Raise `StrategyError` if the strategy, model and optimizer are incompatible. Does not communicate."""
    model = loop.model
    optimizer = loop.optimizer
    if ctx.role != "worker":
        raise StrategyError(f"rank {ctx.rank} is a {ctx.role}, not a worker: only workers can attach a training loop")
    if not strategy.requirements.attachable:
        raise _not_attachable_error(strategy, ctx.num_workers)
    if ctx.elastic is not None and not strategy.supports_elastic:
        raise unsupported_strategy_error(strategy)
    if strategy.requirements.dynamic_batch_size and isinstance(loop.batch_weight, ValidatedBatchWeight):
        raise StrategyError(
            f"{strategy} lets a slow worker skip steps, but batch_weight needs all workers in each.\n"
            "  give all workers the same batch size, and leave out batch_weight"
        )
    if loop.num_microbatches < 1:
        raise StrategyError(f"num_microbatches must be at least 1, got {loop.num_microbatches}")
    num_microbatches = strategy.num_microbatches
    if num_microbatches not in (1, loop.num_microbatches):
        raise StrategyError(
            f"{strategy} has {num_microbatches} micro-batches per step, but the loop has {loop.num_microbatches}; "
            "set `num_microbatches` only in attach(num_microbatches=...)"
        )
    if not on_shards:
        check_model_not_distributed(model)
    check_optimizer_not_distributed(optimizer)
    if ctx.num_workers > 1:  # each would choose its step size and number of backward passes from its own loss
        reject_lbfgs(optimizer)
    parameters = trainable_parameters(model)
    if not parameters:
        raise StrategyError("the model has no parameter that requires a gradient; nothing would be trained")
    model_parameters = set(model.parameters())
    foreign_params = [parameter for parameter in optimizer_parameters(optimizer) if parameter not in model_parameters]
    if foreign_params:
        raise StrategyError(
            f"the optimizer has {len(foreign_params)} parameter(s) that are not in the model and would not be "
            "synchronized.\n"
            "  attach one module that contains all of them, or attach each module separately with its own optimizer"
        )
    if any(obj in ATTACHED_LOOPS for obj in [optimizer, *parameters]):
        raise StrategyError("a strategy is already attached to this model or optimizer; leave its `with` block first")


def _not_attachable_error(strategy: Strategy, num_workers: int) -> StrategyError:
    """Return an error that explains why `strategy` cannot run in a user's training loop, and lists alternatives."""
    services = strategy.roles(num_workers).services
    if strategy.attach_unsupported_reason:
        reason = strategy.attach_unsupported_reason
    elif services:
        reason = (
            f"it needs {len(services)} {services[0].name}(s), which store the weights and run the optimizer, "
            "so the optimizer, the schedulers and the clipping of your loop would have no effect"
        )
    else:
        reason = "it builds the model and the optimizer itself, from a task"
    lines = [f"{strategy.name} cannot be attached to a loop: {reason}."]

    if strategy.effect == "exact" and strategy.task_kind is None and num_workers > 1:
        lines.append("attach ddp instead: it gives the same weights, up to rounding")

    task_hint = f"to train your model with {strategy.name}, write it as a task, and pass that to geartrain.train"
    if services:
        task_hint += f", which also starts the {services[0].name}(s)"
    lines.append(task_hint)
    lines.append(f"attachable: {', '.join(_attachable_strategy_names(Strategy))}")
    return StrategyError("\n  ".join(lines))


def _attachable_strategy_names(strategy_cls: Any) -> list[str]:
    """Return the names of all imported attachable strategies, skipping unnamed base classes."""
    names = set()
    for subclass in strategy_cls.__subclasses__():
        names.update(_attachable_strategy_names(subclass))
    requirements = strategy_cls.requirements  # a property object, unless the class declares fixed requirements
    if isinstance(requirements, Requirements) and requirements.attachable and "name" in vars(strategy_cls):
        names.add(strategy_cls.name)
    return sorted(names)
