"""The script of `link_speeds.py`. Its passes sleep, as a host does for its GPU, and gradients appear layer by layer.

The gradients and AdamW are real. It stands alone, because `geartrain run` sends it to the other nodes. The first node
writes steps.txt, with the `time.monotonic()` of each step's end.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

BATCH = 96
NUM_LAYERS = 48
COLUMNS = 256
BACKWARD_FRACTION = 2 / 3
POWERSGD_RANK = 4


class _Sleep(torch.autograd.Function):
    """Passes a layer's input on. Backward then takes `seconds`, and gives the weight the gradient `scale * noise`."""

    @staticmethod
    def forward(ctx, scale: Tensor, weight: Tensor, noise: Tensor, model: LayeredModel, seconds: float) -> Tensor:
        ctx.arguments = (scale.item(), noise, model, seconds)
        return scale.clone()

    @staticmethod
    def backward(ctx, upstream: Tensor) -> tuple[Tensor, Tensor, None, None, None]:
        scale, noise, model, seconds = ctx.arguments
        model.due += seconds  # A device works through its queue, whatever the host does between two layers.
        time.sleep(max(0.0, model.due - time.monotonic()))
        return upstream, noise * (scale * upstream.item()), None, None, None


class LayeredModel(nn.Module):
    """Takes `seconds` for a whole batch. Its gradient is a mean over the samples, so that nodes can share a batch."""

    def __init__(self, millions: float, seconds: float) -> None:
        super().__init__()
        rows = max(1, round(millions * 1e6 / NUM_LAYERS / COLUMNS))
        self.weights = nn.ParameterList(torch.zeros(rows, COLUMNS) for _ in range(NUM_LAYERS))
        self.noise = torch.randn(rows, COLUMNS, generator=torch.Generator().manual_seed(0))
        self.seconds = seconds
        self.due = 0.0

    def forward(self, samples: Tensor) -> Tensor:
        seconds = self.seconds * len(samples) / BATCH
        time.sleep((1 - BACKWARD_FRACTION) * seconds)
        value = samples.mean().requires_grad_()
        for weight in self.weights:
            value = _Sleep.apply(value, weight, self.noise, self, BACKWARD_FRACTION * seconds / NUM_LAYERS)
        self.due = time.monotonic()
        return value


def wrap_in_ddp(model: nn.Module, options: argparse.Namespace) -> nn.Module:
    os.environ["GLOO_SOCKET_IFNAME"] = "wan"
    store = Path("store").resolve().as_uri()
    dist.init_process_group("gloo", init_method=store, rank=options.rank, world_size=options.nodes)
    wrapped = DistributedDataParallel(
        model, init_sync=False, gradient_as_bucket_view=True, bucket_cap_mb=options.bucket_megabytes
    )
    if options.method == "float16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    elif options.method == "powersgd":
        wrapped.register_comm_hook(PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2), powerSGD_hook)
    return wrapped


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=["geartrain", "exact", "float16", "powersgd"])
    parser.add_argument("--millions", type=float, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--rank", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--bucket-megabytes", type=float, default=25)
    options = parser.parse_args()

    model: nn.Module = LayeredModel(options.millions, options.seconds)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    loader = DataLoader(torch.rand(options.steps * BATCH, generator=torch.Generator().manual_seed(0)), BATCH)
    job = None
    if options.method == "geartrain":
        import geartrain as gt

        job = gt.attach(model, optimizer)
        loader = job.shard(loader)
    elif options.nodes > 1:
        model = wrap_in_ddp(model, options)

    for _ in job.epochs(1) if job else range(1):
        for samples in loader:
            optimizer.zero_grad()
            model(samples[options.rank :: options.nodes]).backward()
            optimizer.step()
            if job.is_main if job else options.rank == 0:
                with open("steps.txt", "a") as log:
                    print(time.monotonic(), file=log)
    if job:
        job.finish()
    elif options.nodes > 1:
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
