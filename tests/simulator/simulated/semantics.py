"""Cases for `torch.distributed` errors, timeouts, stores, threads, sparse tensors and state dicts.

Each case creates its own group, since some errors break gloo's connections. Exception types are compared, but messages
are not.
"""

import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, loss_parallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from tests.runtime.launch.launching import free_port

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
def wait_for_a_future_inside_a_hook(rank: int, size: int) -> Any:
    weight = torch.ones(3, requires_grad=True)
    weight.register_hook(lambda grad: dist.all_reduce(grad.clone(), async_op=True).get_future().wait()[0])
    (weight * (rank + 1)).sum().backward()
    return weight.grad


@case
def chained_futures(rank: int, size: int) -> Any:
    future = dist.all_reduce(torch.full((2,), float(rank)), async_op=True).get_future()
    return future.then(lambda done: done.value()[0] * 2).then(lambda done: done.value() + 1).wait()


@case
def uneven_all_gather_raises(rank: int, size: int) -> Any:
    group = dist.new_group(list(range(size)))
    outputs = [torch.zeros(other + 1) for other in range(size)]
    return error_type_name(lambda: dist.all_gather(outputs, torch.ones(rank + 1), group=group))


@case
def collective_on_dtensor_raises(rank: int, size: int) -> Any:
    whole = torch.arange(2.0 * size).view(size, 2)
    shared = distribute_tensor(whole, init_device_mesh("cpu", (size,)), [Shard(0)])
    return error_type_name(lambda: dist.all_reduce(shared))


@case
def timeout_raises_on_waiting_ranks(rank: int, size: int) -> Any:
    dist.barrier()  # the timeout also limits how long creating the group waits for a rank
    group = dist.new_group(list(range(size)), timeout=timedelta(seconds=0.5))
    if rank == size - 1:
        time.sleep(1.5)
        return None
    return error_type_name(lambda: dist.all_reduce(torch.ones(1), group=group))


@case
def monitored_barrier_names_missing_rank(rank: int, size: int) -> Any:
    group = dist.new_group(list(range(size)))
    dist.barrier()  # so that only the last rank is late
    if rank == size - 1:
        time.sleep(1)
        return None
    try:
        dist.monitored_barrier(group, timeout=timedelta(seconds=0.3))
    except RuntimeError as error:
        return f"Rank {size - 1} failed to pass monitoredBarrier" in str(error) if rank == 0 else "error"
    return "none"


@case
def user_created_stores(rank: int, size: int) -> Any:
    """Rank 0 broadcasts a file name and a currently free port."""
    given = [tempfile.mktemp(), free_port()] if rank == 0 else [None, None]
    dist.broadcast_object_list(given)
    file = dist.FileStore(given[0], size)
    tcp = dist.TCPStore("127.0.0.1", given[1], size, is_master=rank == 0, timeout=timedelta(seconds=20))
    if rank == size - 1:
        time.sleep(0.1)
        file.set("word", "late")
        tcp.set("number", "7")
    found = file.get("word"), tcp.get("number"), dist.PrefixStore("mine", tcp).add("count", 0)
    dist.barrier()
    return found


@case
def collectives_from_threads(rank: int, size: int) -> Any:
    """A second thread communicates on its own group, concurrently with the main thread."""
    group = dist.new_group(list(range(size)))
    total = torch.tensor([float(rank)])
    with ThreadPoolExecutor(1) as pool:
        beside = pool.submit(dist.all_reduce, total, group=group)
        own = torch.ones(1)
        dist.all_reduce(own)
        beside.result()
    return total, own, threading.active_count() > 0


@case
def full_state_dicts(rank: int, size: int) -> Any:
    """Gather a full state dict on all ranks, then load one by broadcasting from rank 0."""
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
    full = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    doubled = {name: 2 * value for name, value in full.items()}
    set_model_state_dict(model, doubled, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
    return full if rank == 0 else None, {name: value.full_tensor() for name, value in model.state_dict().items()}


@case
def asynchronous_checkpoint(rank: int, size: int) -> Any:
    folder = [tempfile.mkdtemp()]
    dist.broadcast_object_list(folder)
    state = {"weights": torch.arange(4.0), "step": 3}
    saved = dcp.async_save(state, checkpoint_id=folder[0], process_group=dist.new_group(list(range(size))))
    dist.all_reduce(torch.ones(4))  # training goes on meanwhile
    saved.result()
    loaded = {"weights": torch.zeros(4), "step": 0}
    dcp.load(loaded, checkpoint_id=folder[0])
    return loaded, len(list(Path(folder[0]).iterdir())) > 1


@case
def loss_on_sharded_logits(rank: int, size: int) -> Any:
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (size,))
    head = parallelize_module(nn.Linear(8, 4 * size), mesh, ColwiseParallel(use_local_output=False))
    losses = []
    for _ in range(2):
        with loss_parallel():
            loss = nn.functional.cross_entropy(head(torch.ones(4, 8)), torch.arange(4))
            loss.backward()
        losses.append(round(loss.item(), 5))
    return losses
