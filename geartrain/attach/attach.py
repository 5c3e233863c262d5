"""Run a distributed strategy inside an existing training loop."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.attach.dispatcher import HookDispatcher
from geartrain.attach.fixed_steps import FixedSteps
from geartrain.attach.init import init
from geartrain.attach.job import AttachedJob
from geartrain.attach.progress import Progress
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.steps import StepDriver
from geartrain.attach.workers import Workers
from geartrain.attach.wrappers.combined_optimizer import CombinedOptimizer, separate_optimizers
from geartrain.attach.wrappers.detection import check_model_not_distributed, check_optimizer_not_distributed, is_sharded
from geartrain.common.errors import StrategyError
from geartrain.common.resource_limits import MAX_STATE_COPIES, memory_capacity_bytes
from geartrain.core.context import Context
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import NoOpHooks, TrainingLoop
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer
from geartrain.core.optim.shardability import reject_lbfgs
from geartrain.core.strategy import Requirements, Strategy, unsupported_strategy_error
from geartrain.core.sync.batch_weights import ValidatedBatchWeight
from geartrain.core.sync.exchange_timer import GivesHint
from geartrain.core.sync.gradient_sync import hint_if_slow
from geartrain.core.sync.initial_sync import broadcast_initial_state, check_same_configuration
from geartrain.pool.environment import END_FILE_VARIABLE, may_train_alone, replace_auto, resume_setting
from geartrain.runtime.thread_ranks import thread_rank_context

_HINT_PATIENCE_SECONDS = 5.0


def attach(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    strategy: Strategy | str | None = None,
    ctx: Context | None = None,
    schedulers: Sequence[Any] = (),
    scaler: GradScaler | None = None,
    state: Sequence[Any] = (),
    num_microbatches: int = 1,
    batch_weight: Callable[[], float] | None = None,
    skip_unused: bool = False,
    last_backward: Callable[[], bool] | None = None,
    checkpoint_dir: str | os.PathLike[str] | None = None,
    checkpoint_every: int | str | None = None,
    resume: bool | str | os.PathLike[str] | None = None,
) -> AttachedJob:
    """Train `model` across all workers until `job.finish()`, without changing the body of the training loop.

        g <- sum_i weight_i * g_i      at the end of backward, before clipping and the step; weight_i = 1 / W

    With every strategy, gradients are final after `backward()`, and weights after `step()`.

    Worker 0 first broadcasts its parameters, buffers and optimizer state. `job.shard` then divides each batch among the
    workers. On a fixed cluster, each may instead load its own batches, as with DistributedDataParallel. The loop
    computes its loss, and divides it by the number of accumulation steps, as it would in a single process. `job.shard`
    tests how that loss may be divided. Any other loop needs a mean, or gives `job.steps` a `loss_reduction`.

    Each `optimizer.step()` ends a step in the run record, so the loop should not mark steps itself. In addition to the
    strategy's own communication, attaching costs one broadcast of the model and two all-gathers of at most 40
    bytes.

    If `fully_shard` has sharded the model over a mesh of only some workers, each such mesh is a replica, and the
    strategy runs between the ranks that hold the same shard. W is then the number of replicas, and only backward passes
    that reduce gradients count as micro-batches.

    With `GEARTRAIN_JOIN` or after `init(join=...)`, this launch is one node of an elastic job. The loop must then get
    its steps from `job.shard` or `job.steps`, because a node that joins skips the earlier ones.

    Models or optimizers that already communicate, and optimizers that step during backward are rejected. Of the
    strategies that exchange gradients, only `ddp` accepts sparse ones. Batch norm statistics are not synchronized.

    Args:
        model: The module or modules that hold every trained parameter. Their state dict keys do not change.
        optimizer: The loop's optimizer, or all of them. If any other updates the model, `RunError` is raised.
        strategy: An attachable strategy, or a string such as "diloco:period=50". The default is "auto", or "ddp" if
            only the training library is installed. `GEARTRAIN_STRATEGY` replaces it.
        ctx: The context returned by `geartrain.init()`, which is called by default.
        schedulers: The learning rate schedulers. They are part of `job.state_dict()`, and are sent to nodes that join.
        scaler: The loop's `GradScaler`. Each node of an elastic job may have its own, or none.
        state: Other objects with `state_dict` and `load_state_dict` to save and send, such as a moving average.
            Modules among them are averaged over the replicas when the job ends.
        num_microbatches: Backward passes per optimizer step. Only the last one communicates. This and `last_backward`
            are read from an optimizer that Accelerate has prepared.
        batch_weight: Returns this worker's fraction of the global batch; called once per step, during the last backward
            pass. For own batches of unequal size; the default is 1 / W. The fractions must sum to 1, or `RunError`
            is raised. Adds an 8-byte all-gather per step.
        last_backward: Called once per backward pass; returns whether it is the last of its step. Use it when the number
            of accumulation steps varies, e.g. at the end of an epoch. All workers must return the same value. By
            default every `num_microbatches`-th pass is the last.
        skip_unused: Under `auto` and plain `ddp`, a parameter that no worker used keeps `grad=None`, so the optimizer
            skips it. If True, that also holds for other codecs and strategies, at the cost of a small all-reduce.
        checkpoint_dir: The folder or URL for the job's own checkpoints, in which each start has its own `run-N`. By
            default it is `.geartrain/SCRIPT`, which is deleted once the job has finished and the script has succeeded.
        checkpoint_every: The steps between them, or a time like "30 min"; 0: none. By default, the main node of an
            elastic job saves every ten minutes, and when it stops early. Other nodes never do, and a fixed cluster only
            if one of these three arguments is given. The loop must get its steps from `job.shard` or `job.steps`.
        resume: Continue the script's last run, or that in this folder. By default, `GEARTRAIN_RESUME` decides.

    Raises:
        StrategyError: If the strategy, model and optimizer are incompatible.
        ConfigurationError: If the strategy's state cannot fit in host memory. The first backward pass raises it if the
            gradients and the optimizer's state cannot.

    Example:
        job = attach(model, optimizer, schedulers=[scheduler])
        loader = job.shard(loader)
        for epoch in job.epochs(3):
            for inputs, targets in loader:
                ...  # unchanged
        job.finish()
    """
    strategy = resolve_strategy(replace_auto(strategy))
    if batch_weight is not None and not callable(batch_weight):
        raise StrategyError(
            "batch_weight must be a function that returns this worker's fraction of the global batch, "
            f"got {batch_weight!r}.\n"
            "  omit it if all local batches have the same size, or pass batch_weight=lambda: local_size / global_size"
        )
    if not isinstance(model, nn.Module):
        model = nn.ModuleList(model)
    user_optimizers = _as_list(optimizer)
    combined_optimizer = _combine_optimizers(user_optimizers)
    accumulation = getattr(user_optimizers[0], "gradient_state", None)  # Accelerate's
    if accumulation is not None and num_microbatches == 1:
        num_microbatches = accumulation.num_steps
        last_backward = last_backward or (lambda: bool(accumulation.sync_gradients))
    ctx = ctx or init()

    def create_job(ctx: Context) -> AttachedJob:
        with ExitStack() as cleanup:
            prepared = cleanup.enter_context(strategy.prepare_user_model(model))
            replicas = None
            if is_sharded(model):
                from geartrain.attach.wrappers import fsdp_replicas

                replicas = fsdp_replicas.sharded_replica_context(strategy, model, ctx)
            strategy_ctx = replicas or ctx
            loop = TrainingLoop(
                model=model,
                optimizer=combined_optimizer,
                num_microbatches=num_microbatches,
                batch_weight=_batch_weight_or_equal(batch_weight, strategy_ctx),
                skip_unused=skip_unused,
            )
            _check_attachable(strategy, loop, strategy_ctx, on_shards=replicas is not None)
            _check_memory(strategy, loop, ctx, cleanup)
            check_same_configuration(str(strategy), loop, strategy_ctx)
            broadcast_initial_state(loop, strategy_ctx)

            dispatcher = HookDispatcher(loop, strategy_ctx, last_backward, scaler)
            if replicas is None:
                step_hooks = prepared.attach(ctx, dispatcher.strategy_loop)
                if isinstance(strategy, GivesHint):
                    hint_if_slow(strategy, step_hooks, ctx, model, _HINT_PATIENCE_SECONDS)
            else:
                step_hooks = fsdp_replicas.attach_to_shards(prepared, replicas, dispatcher.strategy_loop)
            dispatcher.step_hooks = step_hooks
            cleanup.callback(lambda: dispatcher.step_hooks.close())  # a main node that continues alone replaces them
            if step_hooks.owns_step:
                _check_can_own_step(strategy, user_optimizers)
            cleanup.callback(dispatcher.close)
            dispatcher.register_hooks(step_hooks, user_optimizers)

            workers = Workers(ctx, replica_size=ctx.num_workers // strategy_ctx.num_workers)
            driver = _create_driver(strategy, Progress(dispatcher, workers))
            cleanup.callback(driver.close)
            if _may_fall_back(strategy) and strategy.supports_elastic and not step_hooks.owns_step:
                from geartrain.attach.workers_fallback import choose_shield

                dispatcher.shield = choose_shield(driver)
            _add_checkpoints(driver, scaler, checkpoint_dir, checkpoint_every, resume)
            job = AttachedJob(driver, scaler, cleanup.pop_all())
            cleanup.callback(job.close)
            job.register(schedulers=_as_list(schedulers), state=_as_list(state))
            cleanup.pop_all()
        return job

    if ctx.elastic is None or ctx.num_workers > 1 or not _may_fall_back(strategy):
        return create_job(ctx)
    from geartrain.attach.alone import continue_alone

    try:
        return create_job(ctx)
    except Exception as error:
        continue_alone(error)
    ctx.elastic.close()
    ctx.elastic = None
    return create_job(ctx)  # as under `python`


def attach_alone(model: nn.Module, optimizers: Sequence[Optimizer], strategy: Strategy) -> AttachedJob:
    """Return a job that only gives a library its steps, for a training that `attach` refuses."""
    from geartrain.attach.fallback import Fallback

    ctx = init()
    loop = TrainingLoop(model=model, optimizer=_combine_optimizers(optimizers), batch_weight=lambda: 1.0)
    dispatcher = HookDispatcher(loop, ctx)
    dispatcher.register_hooks(NoOpHooks(), optimizers)
    driver = _create_driver(strategy, Progress(dispatcher, Workers(ctx, replica_size=1)))
    dispatcher.shield = Fallback(driver)
    dispatcher.shield.is_down = True
    cleanup = ExitStack()
    cleanup.callback(dispatcher.close)
    cleanup.callback(driver.close)
    return AttachedJob(driver, None, cleanup)


def _may_fall_back(strategy: Strategy) -> bool:
    """`--strategy` is an explicit request."""
    is_refused_request = replace_auto(None) is not None and not strategy.supports_elastic
    return may_train_alone() and thread_rank_context() is None and not is_refused_request


def resolve_strategy(strategy: object) -> Strategy:
    """Return the strategy that the argument of `attach` stands for."""
    if strategy is None:
        from geartrain.strategies import STRATEGY_REGISTRY

        strategy = "auto" if "auto" in STRATEGY_REGISTRY else "ddp"
    if isinstance(strategy, str):
        from geartrain.strategies import parse

        return parse(strategy)
    if not isinstance(strategy, Strategy):
        raise StrategyError(
            f"attach expects a strategy, got {strategy!r}.\n"
            '  pass one like geartrain.DiLoCo(period=50), or a string like "auto"'
        )
    return strategy


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, Sequence) else [value]


def _combine_optimizers(user_optimizers: Sequence[Optimizer]) -> Optimizer:
    optimizers = [innermost_optimizer(optimizer) for optimizer in user_optimizers]
    if not optimizers or len(set(optimizers)) < len(optimizers):
        raise StrategyError("attach expects one or more optimizers, each of them once")
    if len(optimizers) == 1:
        return optimizers[0]
    return CombinedOptimizer(optimizers)


def _batch_weight_or_equal(batch_weight: Callable[[], float] | None, ctx: Context) -> Callable[[], float]:
    if batch_weight is None:
        return lambda: 1 / ctx.num_workers
    return ValidatedBatchWeight(batch_weight, ctx)


def _create_driver(strategy: Strategy, progress: Progress) -> StepDriver:
    ctx = progress.workers.ctx
    if os.environ.get(END_FILE_VARIABLE):
        from geartrain.attach.pool_script import begin_training

        begin_training(is_first_process=ctx.rank == 0)
    if not ctx.node_role.is_elastic:
        return StepDriver(progress, FixedSteps(progress), strategy)
    from geartrain.attach.elastic_steps import ElasticSteps

    elastic = ElasticSteps(progress, strategy, close_job=lambda: driver.close())
    driver = StepDriver(progress, elastic, strategy)
    return driver


def _add_checkpoints(
    driver: StepDriver, scaler: GradScaler | None, folder: object, every: object, resume: object
) -> None:
    """Let the job write and resume its own checkpoints, as the arguments of `attach` say."""
    if every == 0:
        if folder is not None or resume:
            raise StrategyError("checkpoint_dir and resume need checkpoints; do not set checkpoint_every to 0")
        return
    if resume is None:
        resume = resume_setting()
    role = driver.ctx.node_role
    is_under_run = may_train_alone() and thread_rank_context() is None
    if not (role.is_elastic or is_under_run) and folder is None and every is None and not resume:
        return
    from geartrain.attach.checkpoints.periodic import LoopCheckpointer, LoopCheckpointOptions  # most loops need none

    options = LoopCheckpointOptions.parse(folder, every, resume)
    if role.owns_run:
        driver.set_observer(LoopCheckpointer(driver, scaler, options))


def _check_memory(strategy: Strategy, loop: TrainingLoop, ctx: Context, cleanup: ExitStack) -> None:
    if ctx.control_plane.has_virtual_clock:
        return
    capacity = memory_capacity_bytes()
    copy_bytes = sum(p.numel() * max(4, p.element_size()) for p in trainable_parameters(loop.model))
    if capacity is not None and MAX_STATE_COPIES * copy_bytes > capacity:
        from geartrain.attach.guards.memory_check import HostMemoryCheck  # most loops have ample memory

        cleanup.callback(HostMemoryCheck(strategy, loop, capacity).close)


def _check_can_own_step(strategy: Strategy, user_optimizers: Sequence[Optimizer]) -> None:
    if len(user_optimizers) > 1:
        raise StrategyError(
            f"{strategy.name} decides when the optimizer steps, so it needs one, got {len(user_optimizers)}.\n"
            "  use one optimizer with parameter groups, or a strategy like ddp or diloco"
        )
    [optimizer] = user_optimizers
    if optimizer is not innermost_optimizer(optimizer):
        raise StrategyError(
            f"{strategy.name} and {type(optimizer).__name__} both control when the optimizer steps.\n"
            "  pass the unwrapped optimizer to attach, or use a strategy like ddp"
        )


def _check_attachable(strategy: Strategy, loop: TrainingLoop, ctx: Context, *, on_shards: bool = False) -> None:
    """Raise `StrategyError` if the strategy, model and optimizer are incompatible. Does not communicate."""
    model = loop.model
    optimizer = loop.optimizer
    if ctx.role != "worker":
        raise StrategyError(f"rank {ctx.rank} is a {ctx.role}, not a worker: only workers can attach a training loop")
    if not strategy.requirements.attachable:
        raise _not_attachable_error(strategy, ctx.num_workers)
    if ctx.node_role.is_elastic and not strategy.supports_elastic:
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
    optimizers = separate_optimizers(optimizer)
    for part in optimizers:
        check_optimizer_not_distributed(part)
        # Each worker would choose its step size and number of backward passes from its own loss.
        if ctx.num_workers > 1 or ctx.node_role.is_elastic:
            reject_lbfgs(part)
    parameters = trainable_parameters(model)
    if not parameters:
        raise StrategyError("the model has no parameter that requires a gradient; nothing would be trained")
    model_parameters = set(model.parameters())
    foreign_params = [parameter for parameter in optimizer_parameters(optimizer) if parameter not in model_parameters]
    if foreign_params:
        raise StrategyError(
            f"the optimizer has {len(foreign_params)} parameter(s) that are not in the model and would not be "
            "synchronized.\n"
            "  pass all modules: attach([first, second], optimizer)"
        )
    if any(obj in ATTACHED_LOOPS for obj in [*optimizers, *parameters]):
        raise StrategyError("a strategy is already attached to this model or optimizer; call job.finish() first")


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
