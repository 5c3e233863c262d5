"""A strategy without an analytical model, whose messages, tensors and encoding time a test chooses."""

from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.core.strategy_api import StepHooks, Strategy
from tests.simulator.prediction.toy_setup import FLOPS


def scripted(sent=(), codec=0.0, state=0, owns_gradients=False, **attributes):
    """Build the strategy.

    Args:
        sent: Bytes that it all-reduces after each step; none after the last of them.
        codec: Seconds that it encodes in each step, on the toy device.
        state: Bytes that it holds on each worker.
        owns_gradients: Whether it keeps the gradients in tensors of its own.
        attributes: Class attributes, such as `steps_per_period`.
    """

    class Hooks(StepHooks):
        def __init__(self, ctx, loop):
            self.ctx = ctx
            self.sizes = iter(sent)
            self.state = torch.zeros(state // 4, device=ctx.device)
            self.gradients = {}
            if owns_gradients:
                self.gradients = {parameter: torch.zeros_like(parameter) for parameter in loop.model.parameters()}

        def after_step(self):
            for parameter, gradient in self.gradients.items():
                parameter.grad = gradient
            if codec:
                with self.ctx.trace.span("compress"):
                    inner = round(codec * FLOPS / 2e6)
                    left = torch.empty(1000, inner, device=self.ctx.device)
                    right = torch.empty(inner, 1000, device=self.ctx.device)
                    torch.mm(left, right)
            if nbytes := next(self.sizes, 0):
                dist.all_reduce(torch.zeros(nbytes // 4, device=self.ctx.device), group=self.ctx.workers)

    @dataclass(frozen=True, kw_only=True)
    class Scripted(Strategy):
        name = "scripted"

        def attach(self, ctx, loop):
            return Hooks(ctx, loop)

    for name, value in attributes.items():
        setattr(Scripted, name, value)
    return Scripted()
