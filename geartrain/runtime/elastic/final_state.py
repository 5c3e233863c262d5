"""The exchange of the round that ends an elastic job."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.training.checksum import tensor_checksum
from geartrain.training.core.elastic import ElasticLoop

logger = logging.getLogger(__name__)


def agree_on_final_tensors(
    loop: ElasticLoop, weight: float, group: dist.ProcessGroup, source: int | None = None
) -> dict[str, Tensor]:
    """Return the job's value of each of `loop.tensors()` that differs between the members.

    Floating-point buffers, such as batch-norm statistics, belong to each replica, and are averaged by `weight`.
    Parameters should be equal, so they never are: the most senior member's count, with a warning.

    Args:
        source: The group rank that has loaded the final model, if one has. All values are then its own.

    Raises:
        RuntimeError: If a member is lost.
    """
    parameters = dict(loop.model.named_parameters(remove_duplicate=False))
    frozen = {name for name, parameter in parameters.items() if not parameter.requires_grad}
    tensors = {name: tensor for name, tensor in loop.tensors().items() if name not in frozen}
    names = _differing_names(tensors, group)
    drifted = [name for name in names if name in parameters]
    if drifted and source is None:
        logger.warning(
            "%d parameter(s) differ between the nodes, such as %s; the final model has those of the most senior node",
            len(drifted),
            drifted[0],
        )

    buffers = {name: tensors[name] for name in names if name not in parameters and tensors[name].is_floating_point()}
    if source is not None:
        buffers = {}
    values = weighted_means(buffers, weight, group)
    works = []
    for name in names:
        if name not in buffers:
            values[name] = tensors[name].detach().to("cpu", copy=True)
            works.append(group.broadcast(values[name], source or 0))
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


def _differing_names(tensors: Mapping[str, Tensor], group: dist.ProcessGroup) -> list[str]:
    own = [int(tensor_checksum(tensor)[:15], 16) for tensor in tensors.values()]
    checksums = torch.tensor(own, dtype=torch.int64, device="cpu")
    gathered = [torch.empty_like(checksums) for _ in range(group.size())]
    group.allgather([gathered], [checksums]).wait()
    differs = torch.stack(gathered).ne(checksums).any(0).tolist()
    return [name for name, is_different in zip(tensors, differs, strict=True) if is_different]
