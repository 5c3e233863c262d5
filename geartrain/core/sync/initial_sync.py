"""Ensures that all workers start from the same model.

Each worker builds the model itself. They compare checksums, and worker 0 sends only the tensors that differ, so a
pretrained model never crosses the network.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.gradients.bucket_plan import assign_buckets
from geartrain.core.hooks import TrainingLoop
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.sync.batch_weights import ValidatedBatchWeight
from geartrain.core.sync.gatherings import WorkerGatherings

_BROADCAST_BUCKET_BYTES = 25 * 2**20  # chosen, not measured


def check_same_configuration(strategy: str, loop: TrainingLoop, ctx: Context) -> None:
    """Raise `StrategyError` if workers differ in strategy, `attach` options, model structure or optimizer."""
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:
        return
    has_batch_weight = isinstance(loop.batch_weight, ValidatedBatchWeight)
    descriptions = {
        "strategy": [strategy],
        "num_microbatches, skip_unused or whether there is a batch_weight": [
            f"{loop.num_microbatches} {loop.skip_unused} {has_batch_weight}"
        ],
        "parameter names, shapes, dtypes or requires_grad": _describe_model(loop.model),
        "optimizer, its options or its step count": _describe_optimizer(loop),
    }
    # Hashes have the same size on all workers, so the all-gather works however much the models differ.
    hashes = []
    for lines in descriptions.values():
        digest = hashlib.blake2b("\n".join(lines).encode(), digest_size=8).digest()
        hashes.append(int.from_bytes(digest, "little", signed=True))
    tensors = _model_tensors(loop.model)
    local_hashes = torch.tensor(hashes, device=tensors[0].device)
    gathered = [torch.empty_like(local_hashes) for _ in range(ctx.num_workers)]
    dist.all_gather(gathered, local_hashes, group=ctx.workers)

    mismatched = [str(rank) for rank in range(ctx.num_workers) if not torch.equal(gathered[rank], gathered[0])]
    if not mismatched:
        return
    differs = torch.stack(gathered).ne(gathered[0]).any(0).tolist()
    aspects = [aspect for aspect, is_different in zip(descriptions, differs, strict=True) if is_different]
    numel = sum(tensor.numel() for tensor in tensors)
    raise StrategyError(
        f"worker(s) {', '.join(mismatched)} attach something different from worker 0; "
        f"what differs: {'; '.join(aspects)}.\n"
        f"  here, on worker {ctx.rank}: {strategy}, num_microbatches={loop.num_microbatches}, "
        f"{type(loop.optimizer).__name__}, {numel:,} elements"
    )


def _describe_model(model: nn.Module) -> list[str]:
    """Describe the model's structure, without its values, as lines to compare across workers."""
    lines = []
    for name, parameter in model.named_parameters():
        lines.append(f"{name} {tuple(parameter.shape)} {parameter.dtype} {parameter.requires_grad}")
    for name, buffer in model.named_buffers():
        lines.append(f"{name} {tuple(buffer.shape)} {buffer.dtype}")
    return lines


def _describe_optimizer(loop: TrainingLoop) -> list[str]:
    """Describe the optimizer as lines to compare across workers. State tensors give only shape and dtype."""
    names = {id(parameter): name for name, parameter in loop.model.named_parameters()}
    lines = [type(loop.optimizer).__name__]
    for group in loop.optimizer.param_groups:
        lines += [f"{key} {_stable_repr(value)}" for key, value in group.items() if key != "params"]
        lines += [names[id(parameter)] for parameter in group["params"]]
    for parameter, key, value in _iter_optimizer_state(loop.optimizer):
        if isinstance(value, Tensor):
            text = f"{tuple(value.shape)} {value.dtype}"
        else:
            text = _stable_repr(value)
        lines.append(f"{names.get(id(parameter))} {key} {text}")
    return lines


def _stable_repr(value: object) -> str:
    """Format a value for comparison, using only the type name if its repr might contain an address."""
    if isinstance(value, Tensor):
        return str(value.tolist())
    if isinstance(value, int | float | str | bytes | tuple | None):
        return repr(value)
    return type(value).__name__


def _iter_optimizer_state(optimizer: Optimizer) -> Iterator[tuple[Tensor, str, object]]:
    """Yield `(parameter, key, value)` for the optimizer state, in parameter group order."""
    for parameter in optimizer_parameters(optimizer):
        state = optimizer.state.get(parameter, {})
        for key in sorted(state, key=str):  # the order of insertion may differ between workers
            yield parameter, key, state[key]


def check_same_weights(model: nn.Module, ctx: Context) -> None:
    """Raise `StrategyError` unless parameters and buffers are bitwise equal on all workers.

    All workers must call this at the same point. It uses the control plane, so it adds no traffic or virtual time.
    """
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:
        return
    check_same_digest(_digest(_checksums(_model_tensors(model))), ctx)


def start_from_first_worker(model: nn.Module, ctx: Context) -> bool:
    """Give all workers worker 0's parameters and buffers. Return False, and do nothing, if their structure differs.

    All workers must call this at the same point. If they are equal already, only the control plane is used.
    """
    tensors = _model_tensors(model)
    own = f"{_digest(_describe_model(model))} {_digest(_checksums(tensors))}"
    digests = set(WorkerGatherings(ctx, "initial weights").gather(own).values.values())
    if len({digest.split()[0] for digest in digests}) > 1:
        return False
    if len(digests) > 1:
        _broadcast_differences(tensors, ctx)
    return True


def _digest(values: Sequence[object]) -> str:
    return hashlib.blake2b(repr(values).encode(), digest_size=8).hexdigest()


def _checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return 60 bits of each tensor's checksum. Tensors without data, as in a simulation of shapes, count as equal."""
    checksums = []
    with untimed():
        for tensor in tensors:
            if tensor.layout is not torch.strided:
                tensor = tensor.values() if tensor.layout is not torch.sparse_coo else tensor.coalesce().values()
            has_data = not tensor.is_meta
            checksums.append(int(tensor_checksum(tensor)[:15], 16) if has_data else 0)
    return checksums


def check_same_digest(digest: str, ctx: Context) -> None:
    """Raise `StrategyError` unless all workers pass the same hash of their initial weights. Call on all workers."""
    gathering = WorkerGatherings(ctx, "initial weights").gather(digest)
    if gathering.mismatched_ranks:
        first = min(gathering.values)
        mismatched = map(str, gathering.mismatched_ranks)
        raise StrategyError(
            f"worker(s) {', '.join(mismatched)} start from different weights than worker {first}, "
            "so their models cannot be averaged.\n"
            "  make the task's model depend on the seed only: draw its weights from the global random generators"
        )


def broadcast_initial_state(loop: TrainingLoop, ctx: Context) -> None:
    """Give all workers worker 0's parameters, buffers and optimizer state. Only tensors that differ are sent."""
    if ctx.num_workers == 1:
        return
    optimizer_state = [value for _, _, value in _iter_optimizer_state(loop.optimizer) if isinstance(value, Tensor)]
    _broadcast_differences(_model_tensors(loop.model) + [local_tensor(value) for value in optimizer_state], ctx)


@torch.no_grad()
def _broadcast_differences(tensors: Sequence[Tensor], ctx: Context) -> None:
    if ctx.uses_meta_tensors:
        return
    # The maximum of the negated checksums is their minimum, so one all-reduce shows where any worker differs.
    own = torch.tensor(_checksums(tensors), dtype=torch.int64)
    extremes = torch.cat([own, -own]).to(ctx.device)
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group=ctx.workers)
    largest, negated_smallest = extremes.cpu().chunk(2)
    differs = (largest != -negated_smallest).tolist()
    tensors = [tensor for tensor, is_different in zip(tensors, differs, strict=True) if is_different]
    sizes = [tensor.nbytes for tensor in tensors]
    devices = [tensor.device for tensor in tensors]
    for indices in assign_buckets(sizes, devices, _BROADCAST_BUCKET_BYTES):
        parts = [tensors[index] for index in indices]
        # Send raw bytes, to mix dtypes in a bucket and support dtypes that the backend does not.
        flat = torch.cat([part.contiguous().view(-1).view(torch.uint8) for part in parts]).to(ctx.device)
        dist.broadcast(flat, group=ctx.workers, group_src=0)
        if ctx.rank != 0:
            for part, values in zip(parts, flat.split([part.nbytes for part in parts]), strict=True):
                # Clone because the slice may not be aligned to the element size.
                part.copy_(values.clone().view(part.dtype).view(part.shape))


def _model_tensors(model: nn.Module) -> list[Tensor]:
    """Return the model's parameters and buffers, detached and without duplicates."""
    return [local_tensor(tensor) for tensor in (*model.parameters(), *model.buffers())]
