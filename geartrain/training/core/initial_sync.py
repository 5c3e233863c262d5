"""All workers start from the same model: in a user's loop checked by its shape and made so by its numbers.

Where a task makes the model on every worker, its numbers are checked.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.batch_weights import BatchWeights
from geartrain.training.core.buckets import assign_buckets
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Loop

_TOGETHER = 25 * 2**20  # bytes that travel as one; chosen


def check_same(strategy: str, loop: Loop, ctx: Context) -> None:
    """Refuse workers that would not make the same calls, or not take the same steps with the same gradients."""
    if ctx.num_workers == 1 or ctx.meta:
        return
    parts = {
        "strategy": [strategy],
        "accumulate, skip_unused or whether there is a batch_weight": [
            f"{loop.accumulate} {loop.skip_unused} {isinstance(loop.share, BatchWeights)}"
        ],
        "names, shapes, types or frozen parts of the model": [
            *(f"{name} {tuple(p.shape)} {p.dtype} {p.requires_grad}" for name, p in loop.model.named_parameters()),
            *(f"{name} {tuple(b.shape)} {b.dtype}" for name, b in loop.model.named_buffers()),
        ],
        "optimizer, its options or how far it has trained": _optimizer_lines(loop),
    }
    digests = [hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest() for lines in parts.values()]
    numbers = [int.from_bytes(digest, "little", signed=True) for digest in digests]
    mine = torch.tensor(numbers, device=_tensors(loop.model)[0].device)
    found = [torch.empty_like(mine) for _ in range(ctx.num_workers)]
    dist.all_gather(found, mine, group=ctx.workers)
    others = [worker for worker, theirs in enumerate(found) if not torch.equal(theirs, found[0])]
    if others:
        differs = torch.stack(found).ne(found[0]).any(0).tolist()
        raise StrategyError(
            f"worker(s) {', '.join(map(str, others))} attach something different from worker 0; what differs: "
            f"{'; '.join(what for what, other in zip(parts, differs, strict=True) if other)}.\n"
            f"  here, on worker {ctx.rank}: {strategy}, num_microbatches={loop.accumulate}, "
            f"{type(loop.optimizer).__name__}, "
            f"{sum(tensor.numel() for tensor in _tensors(loop.model)):,} elements"
        )


def _optimizer_lines(loop: Loop) -> list[str]:
    """What must be the same for optimizers that take the same steps; tensors by their shape alone."""
    names = {id(parameter): name for name, parameter in loop.model.named_parameters()}
    lines = [type(loop.optimizer).__name__]
    for group in loop.optimizer.param_groups:
        lines += [f"{key} {_plain(value)}" for key, value in group.items() if key != "params"]
        lines += [names[id(parameter)] for parameter in group["params"]]
    for parameter, key, value in _state(loop.optimizer):
        shown = f"{tuple(value.shape)} {value.dtype}" if isinstance(value, Tensor) else _plain(value)
        lines.append(f"{names.get(id(parameter))} {key} {shown}")
    return lines


def _plain(value: object) -> str:
    """A setting in text; one whose text may name a place in memory, by its type."""
    if isinstance(value, Tensor):
        return str(value.tolist())
    return repr(value) if isinstance(value, int | float | str | bytes | tuple | None) else type(value).__name__


def _state(optimizer: Optimizer) -> Iterator[tuple[Tensor, str, object]]:
    """(parameter, key, value) of what an optimizer keeps, in the order of its groups."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            kept = optimizer.state.get(parameter, {})
            yield from ((parameter, key, kept[key]) for key in sorted(kept, key=str))


def check_equal(model: nn.Module, ctx: Context) -> None:
    """Refuse workers whose models differ in any bit of a parameter or buffer. Sends nothing and costs no virtual time.

    All workers call it at the same point.
    """
    if ctx.num_workers == 1 or ctx.meta:
        return
    digest = hashlib.blake2b(digest_size=8)
    with uncharged():
        for tensor in _tensors(model):
            digest.update(tensor.contiguous().view(-1).view(torch.uint8).cpu().numpy().tobytes())
    ledger = ctx.control_plane.ledger("weights at the start")
    ledger.post([ctx.rank, digest.hexdigest()])
    found: dict[int, list[str]] = {worker: [] for worker in range(ctx.num_workers)}
    entries = ledger.read()
    while True:
        for worker, theirs in entries:
            found[worker].append(theirs)
        # A program may make several models: this is the one that as many were checked before here as there.
        nth = len(found[ctx.rank]) - 1
        if all(len(digests) > nth for digests in found.values()):
            break
        entries = ledger.wait()
    others = [worker for worker, digests in found.items() if digests[nth] != found[0][nth]]
    if others:
        raise StrategyError(
            f"worker(s) {', '.join(map(str, others))} start from different weights than worker 0, so averaging "
            "them makes no sense.\n"
            "  make the task's model(seed) depend on the seed only: draw its weights inside "
            "torch.random.fork_rng() after torch.manual_seed(seed)"
        )


@torch.no_grad()
def share_first(loop: Loop, ctx: Context) -> None:
    """Parameters and buffers, and what the optimizer keeps for them, become those of worker 0."""
    if ctx.num_workers == 1:
        return
    kept = [value for _, _, value in _state(loop.optimizer) if isinstance(value, Tensor)]
    tensors = [*_tensors(loop.model), *kept]
    for indices in assign_buckets([t.nbytes for t in tensors], [t.device for t in tensors], _TOGETHER):
        parts = [tensors[index] for index in indices]
        # As bytes, so that types may be mixed, and types travel that a backend does not know.
        flat = torch.cat([part.contiguous().view(-1).view(torch.uint8) for part in parts]).to(ctx.device)
        dist.broadcast(flat, group=ctx.workers, group_src=0)
        if ctx.rank:
            for part, values in zip(parts, flat.split([part.nbytes for part in parts]), strict=True):
                # Cloned where a tensor does not begin at a multiple of its element.
                part.copy_(values.clone().view(part.dtype).view(part.shape))


def _tensors(model: nn.Module) -> list[Tensor]:
    """Parameters and buffers, each once."""
    return [tensor.detach() for tensor in _each(model)]


def _each(model: nn.Module) -> Iterator[Tensor]:
    yield from model.parameters()
    yield from model.buffers()
