"""Averages the tensors that belong to each replica, such as batch-norm statistics, over the members of a round."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.core.model.checksum import tensor_checksum


def average_differing(tensors: Mapping[str, Tensor], weight: float, group: dist.ProcessGroup) -> dict[str, Tensor]:
    """Return the members' weighted mean of each tensor that differs. Raises `RuntimeError` if a member is lost."""
    checksums = _gather_checksums(tensors, group)
    differing = {name: tensor for name, tensor in tensors.items() if len(set(checksums[name])) > 1}
    return _weighted_means(differing, weight, group)


def _weighted_means(tensors: Mapping[str, Tensor], weight: float, group: dist.ProcessGroup) -> dict[str, Tensor]:
    total_weight = torch.tensor([weight], dtype=torch.float64, device="cpu")
    works = [group.allreduce([total_weight])]
    sums = {}
    for name, tensor in tensors.items():
        dtype = torch.promote_types(tensor.dtype, torch.float32)
        sums[name] = tensor.detach().to("cpu", dtype).contiguous() * weight
        works.append(group.allreduce([sums[name]]))
    for work in works:
        work.wait()
    return {name: total.div_(total_weight.item()).to(tensors[name]) for name, total in sums.items()}


def _gather_checksums(tensors: Mapping[str, Tensor], group: dist.ProcessGroup) -> dict[str, list[int]]:
    """Return the checksum of each tensor on each rank."""
    own = [int(tensor_checksum(tensor)[:15], 16) for tensor in tensors.values()]
    checksums = torch.tensor(own, dtype=torch.int64, device="cpu")
    gathered = [torch.empty_like(checksums) for _ in range(group.size())]
    group.allgather([gathered], [checksums]).wait()
    return dict(zip(tensors, torch.stack(gathered, dim=1).tolist(), strict=True))
