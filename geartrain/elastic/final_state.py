"""The exchange of the round that ends an elastic job."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.core.elastic import ElasticLoop
from geartrain.core.membership import Members
from geartrain.core.model.checksum import tensor_checksum

logger = logging.getLogger(__name__)


def agree_on_final_tensors(
    loop: ElasticLoop, weight: float, members: Members, source: int | None = None
) -> dict[str, Tensor]:
    """Return the job's value of each of `loop.tensors()` that differs between the members.

    Floating-point buffers, such as batch-norm statistics, belong to each replica, and are averaged by `weight`.
    Parameters should be equal, so they never are: the majority decides, then seniority, with a warning.

    Args:
        source: The group rank that has loaded the final model, if one has. All values are then its own.

    Raises:
        RuntimeError: If a member is lost.
    """
    parameters = dict(loop.model.named_parameters(remove_duplicate=False))
    frozen = {name for name, parameter in parameters.items() if not parameter.requires_grad}
    tensors = {name: tensor for name, tensor in loop.tensors().items() if name not in frozen}
    group = members.group
    checksums = _gather_checksums(tensors, group)
    names = [name for name in tensors if len(set(checksums[name])) > 1]
    drifted = [name for name in names if name in parameters]
    if drifted and source is None:
        logger.warning(
            "%d parameter(s) differ between the nodes, such as %s; the final model has those of the majority",
            len(drifted),
            drifted[0],
        )

    buffers = {name: tensors[name] for name in names if name not in parameters and tensors[name].is_floating_point()}
    if source is not None:
        buffers = {}
    else:
        source = _rank_of_majority([checksums[name] for name in drifted], members.nodes)
    values = weighted_means(buffers, weight, group)
    works = []
    for name in names:
        if name not in buffers:
            values[name] = tensors[name].detach().to("cpu", copy=True)
            works.append(group.broadcast(values[name], source))
    for work in works:
        work.wait()
    return values


def weighted_means(tensors: Mapping[str, Tensor], weight: float, group: dist.ProcessGroup) -> dict[str, Tensor]:
    """Return the members' weighted mean of each tensor. Raises `RuntimeError` if a member is lost."""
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


def _rank_of_majority(checksums: Sequence[Sequence[int]], nodes: Sequence[int]) -> int:
    """Return the first rank whose checksums the most nodes have."""
    replicas = [[by_rank[rank] for by_rank in checksums] for rank in range(len(nodes))]

    def count_nodes(rank: int) -> int:
        return len({node for node, replica in zip(nodes, replicas, strict=True) if replica == replicas[rank]})

    return max(range(len(nodes)), key=count_nodes)
