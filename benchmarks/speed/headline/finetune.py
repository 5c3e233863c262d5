"""The script that every node runs: distilgpt2 with LoRA, for one pass over `STEPS` batches of train.txt.

It stands alone, because `geartrain run` sends it to the second node. Only `train_with_geartrain` imports geartrain.
The first node writes steps.txt, with the `time.monotonic()` of each step's end, and the trained adapters.pt.
"""

from __future__ import annotations

import argparse
import os
import time
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "distilbert/distilgpt2"
STEPS = 384
BATCH = 8
SEQ_LEN = 32
LORA_RANK = 16

LEARNING_RATE = 0.002
"""It decays linearly to zero. Without decay, 64 steps on one node ended at 4.51; with half, 4.54; with twice, 4.64."""

POWERSGD_RANK = 4


@dataclass(frozen=True, kw_only=True)
class Options:
    """The command line. geartrain needs only the first two. `address` is the node's IP address."""

    method: str
    steps: int
    rank: int
    nodes: int
    address: str


def build_model() -> nn.Module:
    config = LoraConfig(
        task_type="CAUSAL_LM", r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear", fan_in_fan_out=True
    )
    return get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), config).train()


def adapters(model: nn.Module) -> dict[str, nn.Parameter]:
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}


def read_sequences(path: Path) -> Tensor:
    """Return the tokens of a text, with the shape (sequences, `SEQ_LEN`)."""
    tokens = AutoTokenizer.from_pretrained(MODEL)(path.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    return torch.tensor(tokens).unfold(0, SEQ_LEN, SEQ_LEN)


def compute_loss(model: nn.Module, sequences: Tensor) -> Tensor:
    return model(input_ids=sequences, labels=sequences, use_cache=False).loss


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(adapters(model).values(), lr=LEARNING_RATE)


def backward(model: nn.Module, sequences: Tensor) -> None:
    model.zero_grad()
    compute_loss(model, sequences).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)


def set_learning_rate(optimizer: torch.optim.Optimizer, completed: int, steps: int) -> None:
    """Follow the schedule. hivemind would advance a scheduler only when it averages."""
    for group in optimizer.param_groups:
        group["lr"] = LEARNING_RATE * max(0.0, 1 - completed / steps)


def record_step(step: int) -> None:
    with open("steps.txt", "a") as log:
        print(step, time.monotonic(), file=log)


def train_with_geartrain(model: nn.Module, batches: Tensor, options: Options) -> None:
    """Run a plain loop with the README's five lines, and default options."""
    import geartrain as gt

    optimizer = build_optimizer(model)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, options.steps)
    job = gt.attach(model, optimizer, schedulers=[scheduler])
    loader = job.shard(DataLoader(batches.flatten(0, 1), BATCH))
    for _ in job.epochs(1):
        for sequences in loader:
            backward(model, sequences)
            optimizer.step()
            scheduler.step()
            if job.is_main:
                record_step(scheduler.last_epoch)
    job.finish()
    if job.is_main:
        torch.save(adapters(model), "adapters.pt")


def wrap_in_ddp(model: nn.Module, options: Options) -> nn.Module:
    os.environ["GLOO_SOCKET_IFNAME"] = "wan"
    store = Path("store").resolve()
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=options.rank, world_size=options.nodes)
    # Small buckets overlap the all-reduce with the backward pass. PowerSGD has several all-reduces per bucket.
    bucket_megabytes = 25 if options.method == "powersgd" else 1
    # The ranks have equal weights, and sending the frozen ones would take minutes.
    wrapped = DistributedDataParallel(model, init_sync=False, bucket_cap_mb=bucket_megabytes)
    if options.method == "powersgd":
        state = PowerSGDState(None, matrix_approximation_rank=POWERSGD_RANK, start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, powerSGD_hook)
    elif options.method == "float16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    return wrapped


def train_with_pytorch(model: nn.Module, batches: Tensor, options: Options) -> None:
    """Run a plain loop, with DDP if there are two nodes."""
    optimizer = build_optimizer(model)
    wrapped = model
    if options.nodes > 1:
        wrapped = wrap_in_ddp(model, options)
    for step in range(options.steps):
        set_learning_rate(optimizer, step, options.steps)
        backward(wrapped, batches[step].chunk(options.nodes)[options.rank])
        optimizer.step()
        if options.rank == 0:
            record_step(step + 1)
    if options.rank == 0:
        torch.save(adapters(model), "adapters.pt")
    if options.nodes > 1:
        dist.barrier()
        dist.destroy_process_group()


def take_number() -> int:
    """Return 0, 1, 2 and so on, counting the calls of all nodes. hivemind has no exact count of its own."""
    with open("counter", "ab", buffering=0) as counter:
        counter.write(b".")
        return counter.tell() - 1


def train_with_hivemind(model: nn.Module, batches: Tensor, options: Options) -> None:
    import hivemind_peer

    local_optimizer = build_optimizer(model)
    node = {"rank": options.rank, "nodes": options.nodes, "address": options.address}
    with hivemind_peer.averaging(local_optimizer, batch=BATCH, **node) as optimizer:
        # Each node takes the next part of a batch, so together they train on the same sequences as one node.
        while True:
            step, part = divmod(take_number(), options.nodes)
            if step >= options.steps:
                break
            set_learning_rate(local_optimizer, step, options.steps)
            backward(model, batches[step].chunk(options.nodes)[part])
            optimizer.step()
            if options.rank == 0:
                record_step(step + 1)
        if options.rank == 0:
            torch.save(adapters(model), "adapters.pt")


METHODS = {
    "pytorch": train_with_pytorch,
    "float16": train_with_pytorch,
    "powersgd": train_with_pytorch,
    "hivemind": train_with_hivemind,
    "geartrain": train_with_geartrain,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=METHODS)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--rank", type=int, default=0)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--address", default="")
    options = Options(**vars(parser.parse_args()))

    # All methods have the same first adapters and the same batches. Only their dropout differs.
    torch.manual_seed(0)
    model = build_model()
    sequences = read_sequences(Path("train.txt"))
    order = torch.randperm(len(sequences))[: options.steps * BATCH]
    batches = sequences[order].view(options.steps, BATCH, SEQ_LEN)
    torch.manual_seed(options.rank)
    METHODS[options.method](model, batches, options)


if __name__ == "__main__":
    main()
