"""Ensures that all workers start from the same model.

In a user's loop, the model structure is compared and worker 0's weights are broadcast. For a task, each worker builds
the model and the weights are compared.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.perf.gradient_buckets import assign_buckets
from geartrain.training.core.batch_weights import ValidatedBatchWeight
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import TrainingLoop
from geartrain.training.core.local_shards import local_tensor

_BROADCAST_BUCKET_BYTES = 25 * 2**20  # chosen, not measured


def check_same_configuration(strategy: str, loop: TrainingLoop, ctx: Context) -> None:
    """Raise `StrategyError` if workers differ in strategy, `attach` options, model structure or optimizer."""
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:
        return
    descriptions = {
        "strategy": [strategy],
        "accumulate, skip_unused or whether there is a batch_weight": [
            f"{loop.num_microbatches} {loop.skip_unused} {isinstance(loop.batch_weight, ValidatedBatchWeight)}"
        ],
        "parameter names, shapes, dtypes or requires_grad": [
            *(f"{name} {tuple(p.shape)} {p.dtype} {p.requires_grad}" for name, p in loop.model.named_parameters()),
            *(f"{name} {tuple(b.shape)} {b.dtype}" for name, b in loop.model.named_buffers()),
        ],
        "optimizer, its options or its step count": _describe_optimizer(loop),
    }
    digests = [hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest() for lines in descriptions.values()]
    hashes = [int.from_bytes(digest, "little", signed=True) for digest in digests]
    local_hashes = torch.tensor(hashes, device=_model_tensors(loop.model)[0].device)
    gathered = [torch.empty_like(local_hashes) for _ in range(ctx.num_workers)]
    dist.all_gather(gathered, local_hashes, group=ctx.workers)
    mismatched_workers = [
        worker for worker, worker_hashes in enumerate(gathered) if not torch.equal(worker_hashes, gathered[0])
    ]
    if mismatched_workers:
        differs = torch.stack(gathered).ne(gathered[0]).any(0).tolist()
        raise StrategyError(
            f"worker(s) {', '.join(map(str, mismatched_workers))} "
            "attach something different from worker 0; what differs: "
            f"{'; '.join(aspect for aspect, is_different in zip(descriptions, differs, strict=True) if is_different)}"
            ".\n"
            f"  here, on worker {ctx.rank}: {strategy}, num_microbatches={loop.num_microbatches}, "
            f"{type(loop.optimizer).__name__}, "
            f"{sum(tensor.numel() for tensor in _model_tensors(loop.model)):,} elements"
        )


def _describe_optimizer(loop: TrainingLoop) -> list[str]:
    """Describe the optimizer as lines to compare across workers. State tensors give only shape and dtype."""
    names = {id(parameter): name for name, parameter in loop.model.named_parameters()}
    lines = [type(loop.optimizer).__name__]
    for group in loop.optimizer.param_groups:
        lines += [f"{key} {_stable_repr(value)}" for key, value in group.items() if key != "params"]
        lines += [names[id(parameter)] for parameter in group["params"]]
    for parameter, key, value in _iter_optimizer_state(loop.optimizer):
        text = f"{tuple(value.shape)} {value.dtype}" if isinstance(value, Tensor) else _stable_repr(value)
        lines.append(f"{names.get(id(parameter))} {key} {text}")
    return lines


def _stable_repr(value: object) -> str:
    """Format a value for comparison, using only the type name if its repr might contain an address."""
    if isinstance(value, Tensor):
        return str(value.tolist())
    return repr(value) if isinstance(value, int | float | str | bytes | tuple | None) else type(value).__name__


def _iter_optimizer_state(optimizer: Optimizer) -> Iterator[tuple[Tensor, str, object]]:
    """Yield `(parameter, key, value)` for the optimizer state, in parameter group order."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            optimizer_state = optimizer.state.get(parameter, {})
            yield from ((parameter, key, optimizer_state[key]) for key in sorted(optimizer_state, key=str))


def check_same_weights(model: nn.Module, ctx: Context) -> None:
    """Raise `StrategyError` unless parameters and buffers are bitwise equal on all workers.

    All workers must call this at the same point. It uses the control plane, so it adds no traffic or virtual time.
    """
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:
        return
    digest = hashlib.blake2b(digest_size=8)
    with uncharged():
        for tensor in _model_tensors(model):
            digest.update(tensor.contiguous().view(-1).view(torch.uint8).cpu().numpy().tobytes())
    check_same_digest(digest.hexdigest(), ctx)


def check_same_digest(digest: str, ctx: Context) -> None:
    """Raise `StrategyError` unless all workers pass the same hash of their initial weights. Call on all workers."""
    coordination_log = ctx.control_plane.open_coordination_log("initial weights")
    coordination_log.post([ctx.rank, digest])
    digests_by_worker: dict[int, list[str]] = {worker: [] for worker in range(ctx.num_workers)}
    entries = coordination_log.read()
    while True:
        for worker, worker_digest in entries:
            digests_by_worker[worker].append(worker_digest)
        # A program may build several models, so compare each worker's n-th digest.
        check_index = len(digests_by_worker[ctx.rank]) - 1
        if all(len(digests) > check_index for digests in digests_by_worker.values()):
            break
        entries = coordination_log.wait()
    mismatched_workers = [
        worker
        for worker, digests in digests_by_worker.items()
        if digests[check_index] != digests_by_worker[0][check_index]
    ]
    if mismatched_workers:
        raise StrategyError(
            f"worker(s) {', '.join(map(str, mismatched_workers))} start from different weights than worker 0, "
            "so their models cannot be averaged.\n"
            "  make the task's model depend on the seed only: draw its weights from the global random generators"
        )


@torch.no_grad()
def broadcast_initial_state(loop: TrainingLoop, ctx: Context) -> None:
    """Broadcast worker 0's parameters, buffers and optimizer state to all workers."""
    if ctx.num_workers == 1:
        return
    optimizer_state = [value for _, _, value in _iter_optimizer_state(loop.optimizer) if isinstance(value, Tensor)]
    tensors = [*_model_tensors(loop.model), *map(local_tensor, optimizer_state)]
    tensors = [tensor for tensor in tensors if tensor.numel()]
    for indices in assign_buckets([t.nbytes for t in tensors], [t.device for t in tensors], _BROADCAST_BUCKET_BYTES):
        parts = [tensors[index] for index in indices]
        # Send raw bytes, to mix dtypes in a bucket and support dtypes that the backend does not.
        flat = torch.cat([part.contiguous().view(-1).view(torch.uint8) for part in parts]).to(ctx.device)
        dist.broadcast(flat, group=ctx.workers, group_src=0)
        if ctx.rank:
            for part, values in zip(parts, flat.split([part.nbytes for part in parts]), strict=True):
                # Clone because the slice may not be aligned to the element size.
                part.copy_(values.clone().view(part.dtype).view(part.shape))


def _model_tensors(model: nn.Module) -> list[Tensor]:
    """Return the model's parameters and buffers, detached and without duplicates."""
    return [local_tensor(tensor) for tensor in _iter_params_and_buffers(model)]


def _iter_params_and_buffers(model: nn.Module) -> Iterator[Tensor]:
    yield from model.parameters()
    yield from model.buffers()
