"""Keeps the weights of workers that have taken different numbers of local steps.

The change of a worker grows with its steps tau_i, so the mean of the changes minimizes sum_i p_i tau_i f_i, and the
data of a slow worker counts less. FedNova (Wang and others, 2020, arXiv 2007.07481) takes the mean change per step:

    delta = tau * sum_i p_i * delta_i / tau_i,    tau = sum_i p_i * tau_i

Differs from the paper: tau is at most 1.5 times the harmonic mean of the steps, and momentum is not corrected for.

It applies only where data has owners. On shared data, it would just amplify a slow worker's noise.
"""

from __future__ import annotations

import torch
import torch.distributed as dist

from geartrain.core.context import Context
from geartrain.core.membership import Members

_MAX_GAIN = 1.5
"""Bounds the sum of the changes' factors. Where the workers converge within a period, a sum of 2 would diverge."""


def change_scale(ctx: Context, members: Members, weight: float, steps: int) -> float:
    """Return tau / tau_i, the factor of this worker's change. All members call this, for an all-reduce of 12 bytes."""
    if ctx.uses_meta_tensors:
        return 1.0
    own = [0.0, 0.0, 0.0]
    if steps:
        weight *= members.node_share
        own = [weight, weight * steps, weight / steps]
    sums = torch.tensor(own, dtype=torch.float32, device=ctx.device)
    dist.all_reduce(sums, group=members.group)
    total_weight, weighted_steps, weighted_inverses = sums.tolist()
    if not steps or not weight:
        return 1.0
    mean = weighted_steps / total_weight
    harmonic_mean = total_weight / weighted_inverses
    return float(min(mean, _MAX_GAIN * harmonic_mean) / steps)
