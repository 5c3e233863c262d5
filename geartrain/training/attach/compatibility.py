"""Whether a strategy can be attached to a loop; if not, why, and what to do."""

from __future__ import annotations

from typing import Any

from geartrain.common.errors import StrategyError
from geartrain.training.attach.active import LOOPS
from geartrain.training.attach.detect_wrappers import refuse_communicating, refuse_other_exchange
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Loop
from geartrain.training.core.strategy import Strategy


def check_fits(strategy: Strategy, loop: Loop, ctx: Context) -> None:
    """StrategyError where strategy, model and optimizer do not fit together; sends nothing."""
    model, optimizer = loop.model, loop.optimizer
    if ctx.role != "worker":
        raise StrategyError(f"rank {ctx.rank} is a {ctx.role}, not a worker: only workers train a loop of their own")
    if not strategy.needs.attachable:
        raise StrategyError(_refusal(strategy, ctx.num_workers))
    if loop.accumulate < 1:
        raise StrategyError(f"num_microbatches={loop.accumulate}: a step takes at least 1 backward")
    if (passes := getattr(strategy, "num_microbatches", 1)) not in (1, loop.accumulate):
        raise StrategyError(
            f"{strategy} takes {passes} passes a step, and the loop {loop.accumulate}; "
            "leave `num_microbatches` to attach(num_microbatches=...)"
        )
    refuse_other_exchange(model)
    refuse_communicating(optimizer)
    parameters = trainable(model)
    if not parameters:
        raise StrategyError("the model has no parameter that requires a gradient; nothing would be trained")
    ours = set(map(id, model.parameters()))
    strangers = [p for group in optimizer.param_groups for p in group["params"] if id(p) not in ours]
    if strangers:
        raise StrategyError(
            f"the optimizer trains {len(strangers)} parameter(s) that are not the model's, so workers would train them "
            "apart.\n  attach one module that holds all parts, or give each part an optimizer and attach it by itself"
        )
    if any(thing in LOOPS for thing in [optimizer, *parameters]):
        raise StrategyError("a strategy is already attached to this model or optimizer; leave its `with` block first")


def _refusal(strategy: Strategy, num_workers: int) -> str:
    """Why a strategy cannot be attached, and which can."""
    services = strategy.roles(num_workers).services
    reason = strategy.no_loop or (
        f"it needs {len(services)} {services[0].name}(s), which keep the weights and take the steps, so the optimizer, "
        "the schedulers and the clipping of your loop would have no effect"
        if services
        else "it makes the model and the optimizer itself, from a task"
    )
    alike = [
        one.other
        for one in strategy.equivalences()
        if one.special == strategy and one.other.needs.attachable and one.num_workers is None
    ]
    instead = f"  attach {alike[0].name} instead: it gives the same weights\n" if alike and num_workers > 1 else ""
    also = f", which also starts the {services[0].name}(s)" if services else ""
    task = (
        f"  to train your model with {strategy.name}, write it as a task, and start `geartrain compare --engine real "
        f"--task FILE.py:CLASS --strategies {strategy}`{also}\n"
    )
    return (
        f"{strategy.name} cannot be attached to a loop: {reason}.\n{instead}{task if strategy.runs else ''}"
        f"  attachable: {', '.join(_attachable(Strategy))}"
    )


def _attachable(kind: Any) -> list[str]:
    """Names of the strategies known to this process that can be attached; what several of them derive from has none."""
    below = [name for child in kind.__subclasses__() for name in _attachable(child)]
    return sorted({*below, *([kind.name] if kind.needs.attachable and hasattr(kind, "name") else [])})
