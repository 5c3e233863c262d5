"""The source of a new strategy, which tests add to the core and as a paper."""

STRATEGY_SOURCE = '''
"""Gathered: every worker gets the gradients of all."""

from dataclasses import dataclass

import torch.distributed as dist

from geartrain.core.strategy_api import BucketExchange, Paper, Requirements, Strategy, bucketed_hooks


@dataclass(frozen=True, kw_only=True)
class Gathered(Strategy):
    """Every worker gets the gradients of all, and adds them up.

    Args:
        backwards: add them up from the last worker to the first.

    Costs (W - 1) M bytes per worker and step.

    Use it for two workers.
    """

    name = "gathered"
    summary = "an all-gather of gradients"
    paper = Paper(title="None", authors="a test", year=2026, venue="this file")
    requirements = Requirements(attachable=True)
    on_resize = "equal"

    backwards: bool = False

    def attach(self, ctx, loop):
        return bucketed_hooks(ctx, loop, lambda layouts: Gathering(self, ctx), bucket_size=None, overlap=False)


class Gathering(BucketExchange):
    def __init__(self, strategy, ctx):
        self.strategy, self.ctx = strategy, ctx

    def start(self, flat):
        found = [flat.new_empty(flat.shape) for _ in range(self.ctx.num_workers)]
        dist.all_gather(found, flat, group=self.ctx.workers)
        flat.zero_()
        for gradient in reversed(found) if self.strategy.backwards else found:
            flat.add_(gradient)
'''
