"""The script of `link_speeds.py`. Its passes sleep, as a host does for its GPU, and gradients appear layer by layer.

The gradients and AdamW are real. It stands alone, because `geartrain run` sends it to the other nodes. The first node
writes steps.txt, with the clock and its CPU time at each step's end. The variable SLOWDOWN multiplies a node's sleep.
"""

from __future__ import annotations

import argparse
import os
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

MEAN_TOKENS = 100
NUM_LAYERS = 48
COLUMNS = 256
NUM_WINDOWS = 1024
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
    """Takes `seconds` for each token. Its gradient is a mean over the samples, so that nodes can share a batch.

    Each step has another window of the noise. A gradient that never changed would have values that always stay tiny,
    and so would need more bits than a real one.
    """

    def __init__(self, millions: float, seconds: float) -> None:
        super().__init__()
        rows = max(1, round(millions * 1e6 / NUM_LAYERS / COLUMNS))
        self.weights = nn.ParameterList(torch.zeros(rows, COLUMNS) for _ in range(NUM_LAYERS))
        self.noise = torch.randn(rows * COLUMNS + NUM_WINDOWS, generator=torch.Generator().manual_seed(0))
        self.seconds = seconds
        self.due = 0.0

    def forward(self, samples: Tensor) -> Tensor:
        values, lengths = samples.unbind(1)
        seconds = self.seconds * lengths.sum().item()
        time.sleep((1 - BACKWARD_FRACTION) * seconds)
        start = int(values[0]) % NUM_WINDOWS
        noise = self.noise[start : start - NUM_WINDOWS].view(-1, COLUMNS)
        value = values.frac().mean().requires_grad_()
        for weight in self.weights:
            value = _Sleep.apply(value, weight, noise, self, BACKWARD_FRACTION * seconds / NUM_LAYERS)
        self.due = time.monotonic()
        return value


class OpaqueSamples(Dataset):
    """Its lengths are known only by loading its samples, as if it tokenized them."""

    def __init__(self, samples: list[Tensor]) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> Tensor:
        return self._samples[index]


def create_loader(options: argparse.Namespace) -> DataLoader:
    """A sample's tokens are all its step plus a fraction. Their number is log-normal, and cut at 4 times its median."""
    count = options.steps * options.accumulate * options.batch
    generator = torch.Generator().manual_seed(0)
    steps = torch.arange(count) // (options.accumulate * options.batch)
    values = steps + 0.99 * torch.rand(count, generator=generator)
    lengths = (options.sigma * torch.randn(count, generator=generator)).exp().clamp(max=4)
    lengths = (MEAN_TOKENS * lengths / lengths.mean()).round().clamp(min=1).int().tolist()
    samples = [value.expand(length) for value, length in zip(values, lengths, strict=True)]

    def collate(batch: list[Tensor]) -> Tensor:
        return torch.tensor([[tokens[0], len(tokens)] for tokens in batch])

    return DataLoader(OpaqueSamples(samples) if options.hides_lengths else samples, options.batch, collate_fn=collate)


def serial_powersgd_hook(state, bucket):  # DDP rejects annotations that are strings
    """Under gloo, PowerSGD deadlocks with two buckets in flight. Waiting does not change when a layer is due."""
    future = powerSGD_hook(state, bucket)
    future.wait()
    return future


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
        wrapped.register_comm_hook(PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2), serial_powersgd_hook)
    return wrapped


def end_step(optimizer: torch.optim.Optimizer, *, is_first_node: bool) -> None:
    optimizer.step()
    optimizer.zero_grad()
    if is_first_node:
        with open("steps.txt", "a") as log:
            print(time.monotonic(), time.process_time(), file=log)


def train_with_geartrain(model: nn.Module, optimizer: torch.optim.Optimizer, options: argparse.Namespace) -> None:
    import geartrain as gt

    job = gt.attach(model, optimizer, num_microbatches=options.accumulate)
    loader = job.shard(create_loader(options))
    for _ in job.epochs(1):
        for samples in loader:
            (model(samples) / options.accumulate).backward()
            if job.ends_step:
                end_step(optimizer, is_first_node=job.is_main)
    job.finish()


def train_with_pytorch(model: nn.Module, optimizer: torch.optim.Optimizer, options: argparse.Namespace) -> None:
    """The ranks take every n-th sample of a step, as with a `DistributedSampler`."""
    is_ddp = options.nodes > 1
    wrapped = wrap_in_ddp(model, options) if is_ddp else model
    for step in torch.cat(list(create_loader(options))).chunk(options.steps):
        passes = step[options.rank :: options.nodes].split(options.batch)
        for index, samples in enumerate(passes, start=1):
            with wrapped.no_sync() if is_ddp and index < len(passes) else nullcontext():
                (wrapped(samples) / len(passes)).backward()
        end_step(optimizer, is_first_node=options.rank == 0)
    if is_ddp:
        dist.barrier()
        dist.destroy_process_group()


def train_with_hivemind(model: nn.Module, optimizer: torch.optim.Optimizer, options: argparse.Namespace) -> None:
    import hivemind_peer

    node = {"rank": options.rank, "nodes": options.nodes, "address": options.address}
    with hivemind_peer.averaging(optimizer, batch=options.batch, **node) as shared:
        for samples in create_loader(options):
            model(samples[options.rank :: options.nodes]).backward()
            end_step(shared, is_first_node=options.rank == 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=["geartrain", "exact", "float16", "powersgd", "hivemind"])
    parser.add_argument("--millions", type=float, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--sigma", type=float, default=0.0)
    parser.add_argument("--hides-lengths", action="store_true")
    parser.add_argument("--rank", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--address", default="")
    parser.add_argument("--bucket-megabytes", type=float, default=25)
    options = parser.parse_args()

    tokens = options.accumulate * options.batch * MEAN_TOKENS
    model = LayeredModel(options.millions, float(os.environ.get("SLOWDOWN", 1)) * options.seconds / tokens)
    train = {"geartrain": train_with_geartrain, "hivemind": train_with_hivemind}.get(options.method, train_with_pytorch)
    train(model, torch.optim.AdamW(model.parameters(), fused=True), options)


if __name__ == "__main__":
    main()
