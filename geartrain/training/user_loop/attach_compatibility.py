"""Checks that a strategy can be attached to a training loop."""

from __future__ import annotations

from typing import Any

from geartrain.common.errors import StrategyError
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import TrainingLoop
from geartrain.training.core.strategy import Requirements, Strategy
from geartrain.training.user_loop.registry import ATTACHED_LOOPS
from geartrain.training.user_loop.wrappers import check_model_not_distributed, check_optimizer_not_distributed


def check_attachable(strategy: Strategy, loop: TrainingLoop, ctx: Context, *, on_shards: bool = False) -> None:
    """Raise `StrategyError` if the strategy, model and optimizer are incompatible. Does not communicate."""
    model = loop.model
    optimizer = loop.optimizer
    if ctx.role != "worker":
        raise StrategyError(f"rank {ctx.rank} is a {ctx.role}, not a worker: only workers can attach a training loop")
    if not strategy.requirements.attachable:
        raise StrategyError(_not_attachable_message(strategy, ctx.num_workers))
    if loop.num_microbatches < 1:
        raise StrategyError(f"num_microbatches must be at least 1, got {loop.num_microbatches}")
    if (num_microbatches := getattr(strategy, "num_microbatches", 1)) not in (1, loop.num_microbatches):
        raise StrategyError(
            f"{strategy} has {num_microbatches} micro-batches per step, but the loop has {loop.num_microbatches}; "
            "set `num_microbatches` only in attach(num_microbatches=...)"
        )
    if not on_shards:
        check_model_not_distributed(model)
    check_optimizer_not_distributed(optimizer)
    parameters = trainable_parameters(model)
    if not parameters:
        raise StrategyError("the model has no parameter that requires a gradient; nothing would be trained")
    model_param_ids = set(map(id, model.parameters()))
    foreign_params = [p for group in optimizer.param_groups for p in group["params"] if id(p) not in model_param_ids]
    if foreign_params:
        raise StrategyError(
            f"the optimizer has {len(foreign_params)} parameter(s) that are not in the model and would not be "
            "synchronized.\n"
            "  attach one module that contains all of them, or attach each module separately with its own optimizer"
        )
    if any(obj in ATTACHED_LOOPS for obj in [optimizer, *parameters]):
        raise StrategyError("a strategy is already attached to this model or optimizer; leave its `with` block first")


def _not_attachable_message(strategy: Strategy, num_workers: int) -> str:
    """Return a message that explains why `strategy` cannot run in a user's training loop, and lists alternatives."""
    services = strategy.roles(num_workers).services
    reason = strategy.attach_unsupported_reason or (
        f"it needs {len(services)} {services[0].name}(s), which store the weights and run the optimizer, "
        "so the optimizer, the schedulers and the clipping of your loop would have no effect"
        if services
        else "it builds the model and the optimizer itself, from a task"
    )
    equivalent_strategies = [
        equivalence.reference
        for equivalence in strategy.equivalences()
        if equivalence.special_case == strategy
        and equivalence.reference.requirements.attachable
        and equivalence.num_workers is None
    ]
    alternative_hint = (
        f"  attach {equivalent_strategies[0].name} instead: it gives the same weights\n"
        if equivalent_strategies and num_workers > 1
        else ""
    )
    services_hint = f", which also starts the {services[0].name}(s)" if services else ""
    task_hint = (
        f"  to train your model with {strategy.name}, write it as a task, and start `geartrain compare --engine real "
        f"--task FILE.py:CLASS --strategies {strategy}`{services_hint}\n"
    )
    return (
        f"{strategy.name} cannot be attached to a loop: {reason}.\n"
        f"{alternative_hint}{task_hint}"
        f"  attachable: {', '.join(_attachable_strategy_names(Strategy))}"
    )


def _attachable_strategy_names(strategy_cls: Any) -> list[str]:
    """Return the names of all imported attachable strategies, skipping unnamed base classes."""
    names = set()
    for subclass in strategy_cls.__subclasses__():
        names.update(_attachable_strategy_names(subclass))
    requirements = strategy_cls.requirements  # a property object, unless the class declares fixed requirements
    if isinstance(requirements, Requirements) and requirements.attachable and hasattr(strategy_cls, "name"):
        names.add(strategy_cls.name)
    return sorted(names)
