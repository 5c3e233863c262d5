"""The exchange of the round that ends an elastic job."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.core.elastic import ElasticLoop
from geartrain.core.model.checksum import tensor_checksum

logger = logging.getLogger(__name__)

_MAIN_RANK = 0
_TAG = 0


def agree_on_final_tensors(
    loop: ElasticLoop, weight: float, group: dist.ProcessGroup, receivers: Sequence[int]
) -> dict[str, Tensor]:
    """Return the job's value of each of `loop.tensors()` that differs between the members.

    That is the main node's value. But floating-point buffers, such as batch-norm statistics, belong to each replica,
    and are averaged by `weight`, unless the main node's loop `has_final_model`.

    Args:
        receivers: The ranks that need the final model. The main node sends its values only to those that lack them.

    Raises:
        RuntimeError: If a member is lost.
    """
    parameters = dict(loop.model.named_parameters(remove_duplicate=False))
    frozen = {name for name, parameter in parameters.items() if not parameter.requires_grad}
    tensors = {name: tensor for name, tensor in loop.tensors().items() if name not in frozen}
    has_final_model = torch.tensor([loop.has_final_model], dtype=torch.uint8, device="cpu")
    flag_work = group.broadcast(has_final_model, _MAIN_RANK)
    checksums = _gather_checksums(tensors, group)
    flag_work.wait()
    names = [name for name in tensors if len(set(checksums[name])) > 1]
    lacking = {}
    for name in names:
        lacking[name] = [rank for rank in receivers if checksums[name][rank] != checksums[name][_MAIN_RANK]]
    drifted = [name for name in names if name in parameters and lacking[name]]
    if drifted and not has_final_model:
        logger.warning(
            "%d parameter(s) differ between the nodes, such as %s; the final model has those of the main node",
            len(drifted),
            drifted[0],
        )

    buffers = {}
    if not has_final_model:
        buffers = {
            name: tensors[name] for name in names if name not in parameters and tensors[name].is_floating_point()
        }
    values = _weighted_means(buffers, weight, group)
    works = []
    for name in names:
        if name in buffers:
            continue
        if group.rank() == _MAIN_RANK:
            works += [group.send([tensors[name].detach()], rank, _TAG) for rank in lacking[name]]
        elif group.rank() in lacking[name]:
            values[name] = torch.empty(tensors[name].shape, dtype=tensors[name].dtype, device="cpu")
            works.append(group.recv([values[name]], _MAIN_RANK, _TAG))
    for work in works:
        work.wait()
    return values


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
