"""Cases for `torch.distributed` errors, futures and sparse tensors.

Exception types are compared, but messages are not.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

Case = Callable[[int, int], Any]
SEMANTICS: dict[str, Case] = {}


def case(function: Case) -> Case:
    SEMANTICS[function.__name__] = function
    return function


def error_type_name(call: Callable[[], Any]) -> str:
    try:
        call()
    except Exception as error:
        found = next(
            kind for kind in (NotImplementedError, RuntimeError, ValueError, Exception) if isinstance(error, kind)
        )
        return found.__name__
    return "none"


@case
def sparse_all_reduce(rank: int, size: int) -> Any:
    """Ranks contribute different indices, and one contributes none."""
    indices = [[0, rank, rank]] if rank else [[]]
    given = torch.sparse_coo_tensor(indices, torch.ones(len(indices[0]), 2), (size + 1, 2), check_invariants=True)
    dist.all_reduce(given)
    return given.to_dense()


@case
def sparse_gradients_under_ddp(rank: int, size: int) -> Any:
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Embedding(10, 4, sparse=True))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
    for step in range(3):
        optimizer.zero_grad()
        model(torch.tensor([rank, step])).sum().backward()
        optimizer.step()
    return model.module.weight.detach()


@case
def receive_into_a_larger_buffer(rank: int, size: int) -> Any:
    if rank == 0:
        dist.send(torch.arange(3.0), dst=1)
    if rank != 1:
        return None
    got = torch.zeros(5)
    dist.recv(got, src=0)
    return got


@case
def chained_futures(rank: int, size: int) -> Any:
    future = dist.all_reduce(torch.full((2,), float(rank)), async_op=True).get_future()
    return future.then(lambda done: done.value()[0] * 2).then(lambda done: done.value() + 1).wait()


@case
def collective_on_dtensor_raises(rank: int, size: int) -> Any:
    whole = torch.arange(2.0 * size).view(size, 2)
    shared = distribute_tensor(whole, init_device_mesh("cpu", (size,)), [Shard(0)])
    return error_type_name(lambda: dist.all_reduce(shared))
