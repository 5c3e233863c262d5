"""Process groups implemented in Python, which normalize every collective method to a `CollectiveCall`."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import (
    AllgatherOptions,
    AllreduceCoalescedOptions,
    AllreduceOptions,
    AllToAllOptions,
    BarrierOptions,
    BroadcastOptions,
    GatherOptions,
    ReduceOp,
    ReduceOptions,
    ReduceScatterOptions,
    ScatterOptions,
)
from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch.distributed import distributed_c10d

from geartrain.common.torch_compat.compiler import disable_compile

c10d: Any = distributed_c10d  # its type stubs are wrong for Python process groups

all_gather_single: Callable[..., Any] = getattr(c10d, "all_gather_single", c10d.all_gather_into_tensor)
"""`dist.all_gather_single`, or `all_gather_into_tensor` before PyTorch 2.13."""

reduce_scatter_single: Callable[..., Any] = getattr(c10d, "reduce_scatter_single", c10d.reduce_scatter_tensor)
"""`dist.reduce_scatter_single`, or `reduce_scatter_tensor` before PyTorch 2.13."""


@dataclass(slots=True)
class CollectiveBuffers:
    """This rank's input and output buffers for one tensor of a collective.

    Each sequence has one entry, or one per group rank if ranks send or receive different tensors.
    """

    inputs: Sequence[Tensor]
    outputs: Sequence[Tensor]


@dataclass(slots=True)
class CollectiveCall:
    """One rank's call to a collective, independent of the `ProcessGroup` method that it came through.

    Attributes:
        kind: all_reduce, broadcast, reduce, all_gather, gather, scatter, reduce_scatter, all_to_all or barrier.
        items: Buffers for each tensor. A coalesced call has several.
        op: The reduction operator, if any.
        root: Group rank of the root, if any.
    """

    kind: str
    items: list[CollectiveBuffers] = field(default_factory=list)
    op: Any = None
    root: int = 0


ForwardCollectiveFn = Callable[[dist.ProcessGroup], dist.Work]
"""A function that issues the same collective on another process group."""


class IdenticalMetaTensorList(list[Tensor]):
    """A list of equal-sized chunks in which every entry is the same meta tensor."""


def _flatten_and_chunk(tensor: Tensor, count: int) -> list[Tensor]:
    if tensor.is_meta and tensor.numel() % count == 0:
        return IdenticalMetaTensorList([_cached_meta_tensor(tensor.numel() // count, tensor.dtype)] * count)
    flat = _flatten_tensor(tensor)
    return list(flat.chunk(count)) if tensor.numel() else [flat] * count


@lru_cache(maxsize=1 << 12)
def _cached_meta_tensor(numel: int, dtype: torch.dtype) -> Tensor:
    """Return a cached meta tensor. It has no data, so all ranks and chunks can share it."""
    return torch.empty(numel, dtype=dtype, device="meta")


def _flatten_tensor(tensor: Tensor) -> Tensor:
    return tensor if tensor.dim() == 1 else tensor.view(-1)


def _split_tensor(tensor: Tensor, sizes: Sequence[int] | None, count: int) -> list[Tensor]:
    return list(tensor.split(list(sizes))) if sizes else list(tensor.chunk(count))


@disable_compile
class PythonProcessGroup(dist.ProcessGroup):
    """Base class for Python process groups. Subclasses implement `launch`, `post_send` and `post_recv`."""

    def __init__(self, group_rank: int, group_size: int) -> None:
        initialise: Any = super().__init__
        initialise(group_rank, group_size)  # the form without a store, for groups in Python
        self.group_rank = group_rank
        self.group_size = group_size
        self.registered_name = ""
        self._num_launched = 0
        self._coalesced_works: list[dist.Work] | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        """Make the subclass count its collectives, as PyTorch's groups do, and exclude it from `torch.compile`."""
        super().__init_subclass__(**options)
        if "launch" in vars(cls):
            launch = cls.launch

            def counted(self: PythonProcessGroup, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
                self._num_launched += 1
                return self._track_coalesced_work(launch(self, call, forward))

            cls.launch = counted  # type: ignore[method-assign]
        disable_compile(cls)

    # --- implemented by subclasses ---

    @abstractmethod
    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        """Start a collective; must not block."""

    @abstractmethod
    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work: ...

    @abstractmethod
    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        """Start a receive from a group rank, or from any when `source` is None."""

    # --- ProcessGroup interface ---

    def getBackendName(self) -> str:
        return "geartrain"

    def rank(self) -> int:
        return self.group_rank

    def size(self) -> int:
        return self.group_size

    @property
    def group_name(self) -> Any:
        return self.registered_name or str(c10d._world.pg_names[self])

    @property
    def pg_name(self) -> str:
        return str(self.group_name)

    def _set_sequence_number_for_group(self) -> None:
        return

    def _get_sequence_number_for_group(self) -> int:
        return self._num_launched

    def allreduce(self, tensors: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        tensors = _as_list(tensors)
        opts = _as_collective_options(AllreduceOptions, opts, "reduceOp")
        call = CollectiveCall("all_reduce", [CollectiveBuffers((t,), (t,)) for t in tensors], opts.reduceOp)
        return self.launch(call, lambda group: group.allreduce(tensors, opts))

    def allreduce_coalesced(self, tensors: Any, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(AllreduceCoalescedOptions, opts)
        call = CollectiveCall("all_reduce", [CollectiveBuffers((t,), (t,)) for t in tensors], opts.reduceOp)
        return self.launch(call, lambda group: group.allreduce_coalesced(tensors, opts))

    def broadcast(self, tensors: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        tensors = _as_list(tensors)
        opts = _as_collective_options(BroadcastOptions, opts, "rootRank")
        call = CollectiveCall("broadcast", [CollectiveBuffers((t,), (t,)) for t in tensors], root=opts.rootRank)
        return self.launch(call, lambda group: group.broadcast(tensors, opts))

    def reduce(self, tensors: Any, opts: Any = None, op: Any = None, timeout: Any = None) -> dist.Work:
        tensors = _as_list(tensors)
        opts = _as_collective_options(ReduceOptions, opts, "rootRank")
        if op is not None:
            opts.reduceOp = op
        call = CollectiveCall(
            "reduce",
            [CollectiveBuffers((t,), (t,)) for t in tensors],
            opts.reduceOp,
            opts.rootRank,
        )
        return self.launch(call, lambda group: group.reduce(tensors, opts))

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        if isinstance(inputs, Tensor):
            outputs = [outputs]
            inputs = [inputs]
        opts = _as_collective_options(AllgatherOptions, opts)
        items = [CollectiveBuffers((src,), dst) for dst, src in zip(outputs, inputs, strict=True)]
        call = CollectiveCall("all_gather", items)
        return self.launch(call, lambda group: group.allgather(outputs, inputs, opts))

    def allgather_coalesced(self, output_lists: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(AllgatherOptions, opts)
        items = [CollectiveBuffers((src,), [dst[k] for dst in output_lists]) for k, src in enumerate(inputs)]
        call = CollectiveCall("all_gather", items)
        return self.launch(call, lambda group: group.allgather_coalesced(output_lists, inputs, opts))

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(AllgatherOptions, opts)
        call = CollectiveCall("all_gather", [self._all_gather_buffers(output, input)])
        return self.launch(call, lambda group: group._allgather_base(output, input, opts))

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(AllgatherOptions, opts)
        items = [self._all_gather_buffers(dst, src) for dst, src in zip(outputs, inputs, strict=True)]
        call = CollectiveCall("all_gather", items)
        return self.launch(call, lambda group: group.allgather_into_tensor_coalesced(outputs, inputs, opts))

    def reduce_scatter(self, outputs: Any, input_lists: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(outputs, Tensor):
            outputs = [outputs]
            input_lists = [input_lists]
        opts = _as_collective_options(ReduceScatterOptions, opts, "reduceOp")
        items = [CollectiveBuffers(src, (dst,)) for dst, src in zip(outputs, input_lists, strict=True)]
        call = CollectiveCall("reduce_scatter", items, opts.reduceOp)
        return self.launch(call, lambda group: group.reduce_scatter(outputs, input_lists, opts))

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(ReduceScatterOptions, opts)
        call = CollectiveCall("reduce_scatter", [self._reduce_scatter_buffers(output, input)], opts.reduceOp)
        return self.launch(call, lambda group: group._reduce_scatter_base(output, input, opts))

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(ReduceScatterOptions, opts)
        items = [self._reduce_scatter_buffers(dst, src) for dst, src in zip(outputs, inputs, strict=True)]
        call = CollectiveCall("reduce_scatter", items, opts.reduceOp)
        return self.launch(call, lambda group: group.reduce_scatter_tensor_coalesced(outputs, inputs, opts))

    def gather(self, output_lists: Any, inputs: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(inputs, Tensor):
            output_lists = [output_lists] if output_lists else []
            inputs = [inputs]
        opts = _as_collective_options(GatherOptions, opts, "rootRank")
        recv_tensors = output_lists[0] if output_lists else ()
        call = CollectiveCall("gather", [CollectiveBuffers((inputs[0],), recv_tensors)], root=opts.rootRank)
        return self.launch(call, lambda group: group.gather(output_lists, inputs, opts))

    def scatter(self, outputs: Any, input_lists: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(outputs, Tensor):
            outputs = [outputs]
            input_lists = [input_lists] if input_lists else []
        opts = _as_collective_options(ScatterOptions, opts, "rootRank")
        send_tensors = input_lists[0] if input_lists else ()
        call = CollectiveCall("scatter", [CollectiveBuffers(send_tensors, (outputs[0],))], root=opts.rootRank)
        return self.launch(call, lambda group: group.scatter(outputs, input_lists, opts))

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(AllToAllOptions, opts)
        call = CollectiveCall("all_to_all", [CollectiveBuffers(inputs, outputs)])
        return self.launch(call, lambda group: group.alltoall(outputs, inputs, opts))

    def all_to_all_single(
        self, output: Tensor, input: Tensor, output_sizes: Any, input_sizes: Any, opts: Any = None
    ) -> dist.Work:
        opts = _as_collective_options(AllToAllOptions, opts)
        send_tensors = _split_tensor(input, input_sizes, self.group_size)
        recv_tensors = _split_tensor(output, output_sizes, self.group_size)
        call = CollectiveCall("all_to_all", [CollectiveBuffers(send_tensors, recv_tensors)])
        return self.launch(call, lambda group: group.alltoall_base(output, input, output_sizes, input_sizes, opts))

    def barrier(self, opts: Any = None) -> dist.Work:
        opts = _as_collective_options(BarrierOptions, opts)
        return self.launch(CollectiveCall("barrier"), lambda group: group.barrier(opts))

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self.barrier().wait()

    def send(self, tensors: Sequence[Tensor], destination: int, tag: int = 0) -> dist.Work:
        return self._track_coalesced_work(self.post_send(tensors[0], destination, tag))

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int = 0) -> dist.Work:
        return self._track_coalesced_work(self.post_recv(tensors[0], source, tag))

    def recv_anysource(self, tensors: Sequence[Tensor], tag: int = 0) -> dist.Work:
        return self._track_coalesced_work(self.post_recv(tensors[0], None, tag))

    # Since PyTorch 2.14, `batch_isend_irecv` also asks Python groups whether their backend supports coalescing.

    supports_splitting = False

    def _get_backend(self, device: torch.device) -> Any:
        return self

    def _start_coalescing(self, device: torch.device) -> None:
        """Collect the following operations into one work handle. They still start individually."""
        self._coalesced_works = []

    def _end_coalescing(self, device: torch.device) -> dist.Work:
        batch = self._coalesced_works or []
        self._coalesced_works = None
        return _CoalescedWork(batch)

    def _track_coalesced_work(self, work: dist.Work) -> dist.Work:
        if self._coalesced_works is not None:
            self._coalesced_works.append(work)
        return work

    # Older method names, still used by C++ callers and present in every release.
    _allgather_base: Any = all_gather_single
    _reduce_scatter_base: Any = reduce_scatter_single
    allgather_into_tensor_coalesced: Any = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced: Any = reduce_scatter_single_coalesced
    alltoall_base: Any = all_to_all_single

    def _all_gather_buffers(self, output: Tensor, src: Tensor) -> CollectiveBuffers:
        return CollectiveBuffers((_flatten_tensor(src),), _flatten_and_chunk(output, self.group_size))

    def _reduce_scatter_buffers(self, output: Tensor, src: Tensor) -> CollectiveBuffers:
        return CollectiveBuffers(_flatten_and_chunk(src, self.group_size), (_flatten_tensor(output),))


class ForwardingGroup(PythonProcessGroup):
    """A Python process group that wraps another group and delegates backend queries to it."""

    def __init__(self, inner: dist.ProcessGroup) -> None:
        super().__init__(inner.rank(), inner.size())
        self.inner = inner

    def shutdown(self) -> None:
        self.inner.shutdown()

    def abort(self) -> None:
        self.inner.abort()

    def set_timeout(self, timeout: timedelta) -> None:
        self.inner.set_timeout(timeout)

    @property
    def _device_types(self) -> list[torch.device]:
        return list(self.inner._device_types)

    def _get_backend(self, device: torch.device) -> Any:
        return self.inner._get_backend(device)

    def _start_coalescing(self, device: torch.device) -> None:
        """Have NCCL run the following operations as one kernel. Apart, two ranks that both send first would hang."""
        super()._start_coalescing(device)
        if self._inner_coalesces(device):
            self.inner._start_coalescing(device)

    def _end_coalescing(self, device: torch.device) -> dist.Work:
        if self._inner_coalesces(device):
            self.on_batch_launched(self._coalesced_works or [], self.inner._end_coalescing(device))
        return super()._end_coalescing(device)

    def _inner_coalesces(self, device: torch.device) -> bool:
        if device.type != "cuda" or all(known.type != "cuda" for known in self._device_types):
            return False
        return bool(getattr(self._get_backend(device), "supports_coalescing", True))

    def on_batch_launched(self, works: Sequence[dist.Work], batch: dist.Work | None) -> None:
        """Called with this group's handles for a batch, and the one handle that NCCL returns for all of them."""


def coalesce_batches_of_forwarding_groups() -> None:
    """Patch `batch_isend_irecv`, which in PyTorch 2.13 posts the operations of a Python group one by one."""
    vars(dist)["batch_isend_irecv"] = _batch_isend_irecv


def _batch_isend_irecv(p2p_op_list: list[dist.P2POp]) -> list[dist.Work]:
    c10d._check_p2p_op_list(p2p_op_list)
    first = p2p_op_list[0]
    if not isinstance(first.group, ForwardingGroup) or not first.tensor.is_cuda:
        return list(c10d.batch_isend_irecv(p2p_op_list))
    with c10d._coalescing_manager(first.group, first.tensor.device, async_ops=True) as manager:
        for op in p2p_op_list:
            peer_argument = "group_dst" if op.op is dist.isend else "group_src"
            op.op(op.tensor, group=op.group, tag=op.tag, **{peer_argument: op.group_peer})
    return list(manager.works)


class _CoalescedWork(dist.Work):
    """A work handle that waits for several others."""

    def __init__(self, works: Sequence[dist.Work]) -> None:
        super().__init__()
        self._works = works

    def wait(self, timeout: timedelta | None = None) -> bool:
        return all([work.wait(timeout) if timeout else work.wait() for work in self._works])

    def is_completed(self) -> bool:
        return all([work.is_completed() for work in self._works])


def clear_dtensor_caches() -> None:
    """Forget the meshes that DTensor has cached. They equal new ones of their shape, but name destroyed groups."""
    if "torch.distributed.tensor" in sys.modules:
        from torch.distributed.tensor import _redistribute, debug

        untyped: Any = debug
        untyped._clear_python_sharding_prop_cache()
        untyped._clear_fast_path_sharding_prop_cache()
        _redistribute._gen_transform_infos.cache_clear()
        _redistribute.clear_redistribute_planner_cache()


def recv_source_rank(work: dist.Work) -> int:
    """Return the sender's group rank for a completed receive."""
    return int(work._source_rank())


def _as_list(tensors: Any) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else list(tensors)


def _as_collective_options(options_cls: type[Any], value: Any, field_name: str = "") -> Any:
    """Convert a collective's argument to a c10d options object, such as `AllreduceOptions`, unless it is one.

    A bare value, such as a reduce op or a root rank, is stored in the field `field_name`.
    """
    if value is not None and not isinstance(value, (timedelta, int, ReduceOp, ReduceOp.RedOpType)):
        return value
    options: Any = options_cls()
    if field_name and value is not None:
        setattr(options, field_name, value)
    return options


def reduce_op_name(op: Any) -> str:
    """Return a reduce op's name: `sum`, `avg`, `product`, `min`, `max`, `band`, `bor`, `bxor` or `premul_sum`."""
    kind = getattr(op, "op", op)
    name = _REDUCE_OP_NAMES.get(kind)
    if name is None:
        name = _REDUCE_OP_NAMES[kind] = str(kind).rsplit(".", 1)[-1].lower()
    return name


_REDUCE_OP_NAMES: dict[Any, str] = {}
