"""Process groups in Python that PyTorch accepts as its own: all its method names become one kind of value."""

from __future__ import annotations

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

from geartrain.common.torch_compat.compiler import never_compiled

c10d: Any = distributed_c10d  # its stubs say what does not hold for a group in Python

all_gather_single: Callable[..., Any] = getattr(c10d, "all_gather_single", c10d.all_gather_into_tensor)
"""`dist.all_gather_single`, as it is called from PyTorch 2.13 on."""

reduce_scatter_single: Callable[..., Any] = getattr(c10d, "reduce_scatter_single", c10d.reduce_scatter_tensor)
"""`dist.reduce_scatter_single`, as it is called from PyTorch 2.13 on."""


@dataclass(slots=True)
class Item:
    """One tensor's part of a collective: what this rank gives and where what it gets goes.

    `gives` and `gets` have one entry, or one per group rank where the collective deals different tensors to ranks.
    """

    gives: Sequence[Tensor]
    gets: Sequence[Tensor]


@dataclass(slots=True)
class Call:
    """A collective as one rank asks for it, whatever the name of the method it came through.

    Attributes:
        kind: all_reduce, broadcast, reduce, all_gather, gather, scatter, reduce_scatter, all_to_all or barrier.
        items: one per tensor; several for a coalesced call.
        op: reduction, for the kinds that reduce.
        root: group rank of the root, for the kinds that have one.
        asynchronous: True when the caller keeps the work to wait for later.
        take: gets (position of the item, what would be written into its `gets`) where the caller's tensors lie in
            another process; what it `gives` then are copies, which may be written over.
    """

    kind: str
    items: list[Item] = field(default_factory=list)
    op: Any = None
    root: int = 0
    asynchronous: bool = False
    take: Callable[[int, Sequence[Tensor]], None] | None = None


Forward = Callable[[dist.ProcessGroup], dist.Work]
"""Makes the same call on another process group."""


class Alike(list[Tensor]):
    """One tensor without numbers that stands for as many parts as there are entries."""


def _flat_chunks(tensor: Tensor, count: int) -> list[Tensor]:
    if tensor.is_meta and tensor.numel() % count == 0:
        return Alike([_without_numbers(tensor.numel() // count, tensor.dtype)] * count)
    flat = _flat(tensor)
    return list(flat.chunk(count)) if tensor.numel() else [flat] * count


@lru_cache(maxsize=1 << 12)
def _without_numbers(numel: int, dtype: torch.dtype) -> Tensor:
    """Nothing is written into it, so a thousand ranks can share it, each for a thousand parts."""
    return torch.empty(numel, dtype=dtype, device="meta")


def _flat(tensor: Tensor) -> Tensor:
    return tensor if tensor.dim() == 1 else tensor.view(-1)


def _split(tensor: Tensor, sizes: Sequence[int] | None, count: int) -> list[Tensor]:
    return list(tensor.split(list(sizes))) if sizes else list(tensor.chunk(count))


@never_compiled
class PythonGroup(dist.ProcessGroup):
    """A process group whose operations are Python: subclasses give `launch`, `post_send` and `post_recv`."""

    def __init__(self, group_rank: int, group_size: int) -> None:
        initialise: Any = super().__init__
        initialise(group_rank, group_size)  # the form without a store, for groups in Python
        self.group_rank, self.group_size = group_rank, group_size
        self.given_name, self._num_launched = "", 0
        self._batch: list[dist.Work] | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        """Count what is launched, as PyTorch's own groups do; compilers keep out."""
        super().__init_subclass__(**options)
        if "launch" in vars(cls):
            launch = cls.launch

            def counted(self: PythonGroup, call: Call, forward: Forward) -> dist.Work:
                self._num_launched += 1
                return self._batched(launch(self, call, forward))

            cls.launch = counted  # type: ignore[method-assign]
        never_compiled(cls)

    # --- what a subclass says ---------------------------------------------------------------------------------------

    @abstractmethod
    def launch(self, call: Call, forward: Forward) -> dist.Work:
        """Start a collective; must not block."""

    @abstractmethod
    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work: ...

    @abstractmethod
    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        """Start a receive from a group rank, or from any when `source` is None."""

    # --- what PyTorch asks ------------------------------------------------------------------------------------------

    def getBackendName(self) -> str:
        return "geartrain"

    def rank(self) -> int:
        return self.group_rank

    def size(self) -> int:
        return self.group_size

    @property
    def group_name(self) -> Any:
        return self.given_name or str(c10d._world.pg_names[self])

    @property
    def pg_name(self) -> str:
        return str(self.group_name)

    def _set_sequence_number_for_group(self) -> None:
        return

    def _get_sequence_number_for_group(self) -> int:
        return self._num_launched

    def allreduce(self, tensors: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        tensors, opts = _listed(tensors), _options(AllreduceOptions, opts, "reduceOp")
        call = Call("all_reduce", [Item((t,), (t,)) for t in tensors], opts.reduceOp, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.allreduce(tensors, opts))

    def allreduce_coalesced(self, tensors: Any, opts: Any = None) -> dist.Work:
        opts = _options(AllreduceCoalescedOptions, opts)
        call = Call("all_reduce", [Item((t,), (t,)) for t in tensors], opts.reduceOp, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.allreduce_coalesced(tensors, opts))

    def broadcast(self, tensors: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        tensors, opts = _listed(tensors), _options(BroadcastOptions, opts, "rootRank")
        call = Call("broadcast", [Item((t,), (t,)) for t in tensors], root=opts.rootRank, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.broadcast(tensors, opts))

    def reduce(self, tensors: Any, opts: Any = None, op: Any = None, timeout: Any = None) -> dist.Work:
        tensors, opts = _listed(tensors), _options(ReduceOptions, opts, "rootRank")
        if op is not None:
            opts.reduceOp = op
        call = Call(
            "reduce", [Item((t,), (t,)) for t in tensors], opts.reduceOp, opts.rootRank, asynchronous=opts.asyncOp
        )
        return self.launch(call, lambda group: group.reduce(tensors, opts))

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        if isinstance(inputs, Tensor):
            outputs, inputs = [outputs], [inputs]
        opts = _options(AllgatherOptions, opts)
        items = [Item((given,), got) for got, given in zip(outputs, inputs, strict=True)]
        call = Call("all_gather", items, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.allgather(outputs, inputs, opts))

    def allgather_coalesced(self, output_lists: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _options(AllgatherOptions, opts)
        items = [Item((given,), [got[k] for got in output_lists]) for k, given in enumerate(inputs)]
        call = Call("all_gather", items, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.allgather_coalesced(output_lists, inputs, opts))

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> dist.Work:
        opts = _options(AllgatherOptions, opts)
        call = Call("all_gather", [self._gather_item(output, input)], asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group._allgather_base(output, input, opts))

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _options(AllgatherOptions, opts)
        items = [self._gather_item(got, given) for got, given in zip(outputs, inputs, strict=True)]
        call = Call("all_gather", items, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.allgather_into_tensor_coalesced(outputs, inputs, opts))

    def reduce_scatter(self, outputs: Any, input_lists: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(outputs, Tensor):
            outputs, input_lists = [outputs], [input_lists]
        opts = _options(ReduceScatterOptions, opts, "reduceOp")
        items = [Item(given, (got,)) for got, given in zip(outputs, input_lists, strict=True)]
        call = Call("reduce_scatter", items, opts.reduceOp, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.reduce_scatter(outputs, input_lists, opts))

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> dist.Work:
        opts = _options(ReduceScatterOptions, opts)
        call = Call("reduce_scatter", [self._scatter_item(output, input)], opts.reduceOp, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group._reduce_scatter_base(output, input, opts))

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _options(ReduceScatterOptions, opts)
        items = [self._scatter_item(got, given) for got, given in zip(outputs, inputs, strict=True)]
        call = Call("reduce_scatter", items, opts.reduceOp, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.reduce_scatter_tensor_coalesced(outputs, inputs, opts))

    def gather(self, output_lists: Any, inputs: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(inputs, Tensor):
            output_lists, inputs = ([output_lists] if output_lists else []), [inputs]
        opts = _options(GatherOptions, opts, "rootRank")
        gets = output_lists[0] if output_lists else ()
        call = Call("gather", [Item((inputs[0],), gets)], root=opts.rootRank, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.gather(output_lists, inputs, opts))

    def scatter(self, outputs: Any, input_lists: Any, opts: Any = None, timeout: Any = None) -> dist.Work:
        if isinstance(outputs, Tensor):
            outputs, input_lists = [outputs], ([input_lists] if input_lists else [])
        opts = _options(ScatterOptions, opts, "rootRank")
        gives = input_lists[0] if input_lists else ()
        call = Call("scatter", [Item(gives, (outputs[0],))], root=opts.rootRank, asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.scatter(outputs, input_lists, opts))

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        opts = _options(AllToAllOptions, opts)
        call = Call("all_to_all", [Item(inputs, outputs)], asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.alltoall(outputs, inputs, opts))

    def all_to_all_single(
        self, output: Tensor, input: Tensor, output_sizes: Any, input_sizes: Any, opts: Any = None
    ) -> dist.Work:
        opts = _options(AllToAllOptions, opts)
        gives = _split(input, input_sizes, self.group_size)
        gets = _split(output, output_sizes, self.group_size)
        call = Call("all_to_all", [Item(gives, gets)], asynchronous=opts.asyncOp)
        return self.launch(call, lambda group: group.alltoall_base(output, input, output_sizes, input_sizes, opts))

    def barrier(self, opts: Any = None) -> dist.Work:
        opts = _options(BarrierOptions, opts)
        return self.launch(Call("barrier", asynchronous=opts.asyncOp), lambda group: group.barrier(opts))

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self.barrier().wait()

    def send(self, tensors: Sequence[Tensor], destination: int, tag: int = 0) -> dist.Work:
        return self._batched(self.post_send(tensors[0], destination, tag))

    def recv(self, tensors: Sequence[Tensor], source: int, tag: int = 0) -> dist.Work:
        return self._batched(self.post_recv(tensors[0], source, tag))

    def recv_anysource(self, tensors: Sequence[Tensor], tag: int = 0) -> dist.Work:
        return self._batched(self.post_recv(tensors[0], None, tag))

    # From PyTorch 2.14 on, `batch_isend_irecv` asks groups in Python, too, whether their backend has batches.

    supports_splitting = False

    def _get_backend(self, device: torch.device) -> Any:
        return self

    def _start_coalescing(self, device: torch.device) -> None:
        """What follows is waited for together; it begins one by one."""
        self._batch = []

    def _end_coalescing(self, device: torch.device) -> dist.Work:
        batch, self._batch = self._batch or [], None
        return _Batch(batch)

    def _batched(self, work: dist.Work) -> dist.Work:
        if self._batch is not None:
            self._batch.append(work)
        return work

    # The names under which older callers, C++ among them, ask for the same; groups of all releases have them.
    _allgather_base: Any = all_gather_single
    _reduce_scatter_base: Any = reduce_scatter_single
    allgather_into_tensor_coalesced: Any = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced: Any = reduce_scatter_single_coalesced
    alltoall_base: Any = all_to_all_single

    def _gather_item(self, output: Tensor, given: Tensor) -> Item:
        return Item((_flat(given),), _flat_chunks(output, self.group_size))

    def _scatter_item(self, output: Tensor, given: Tensor) -> Item:
        return Item(_flat_chunks(given, self.group_size), (_flat(output),))


class ForwardingGroup(PythonGroup):
    """A Python group on top of another one, which answers what is asked of the group itself."""

    def __init__(self, inner: dist.ProcessGroup) -> None:
        super().__init__(inner.rank(), inner.size())
        self.inner = inner

    def close(self) -> None:
        """Let go of the other group. With the last hold on a gloo group its connections close, which others notice."""
        del self.inner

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


class _Batch(dist.Work):
    """Several works as one."""

    def __init__(self, works: Sequence[dist.Work]) -> None:
        super().__init__()
        self._works = works

    def wait(self, timeout: timedelta | None = None) -> bool:
        return all([work.wait(timeout) if timeout else work.wait() for work in self._works])

    def is_completed(self) -> bool:
        return all([work.is_completed() for work in self._works])


def source_of(work: dist.Work) -> int:
    """The group rank that a finished receive came from."""
    return int(work._source_rank())


def _listed(tensors: Any) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else list(tensors)


def _options(kind: type[Any], given: Any, bare: str = "") -> Any:
    """Options as given, or made from nothing, from a timeout, or from the bare reduction or root that `bare` names."""
    if given is not None and not isinstance(given, (timedelta, int, ReduceOp, ReduceOp.RedOpType)):
        return given
    options: Any = kind()
    if bare and given is not None:
        setattr(options, bare, given)
    return options


def reduce_op_name(op: Any) -> str:
    """`sum`, `avg`, `product`, `min`, `max`, `band`, `bor`, `bxor` or `premul_sum`."""
    kind = getattr(op, "op", op)
    name = _REDUCE_NAMES.get(kind)
    if name is None:
        name = _REDUCE_NAMES[kind] = str(kind).rsplit(".", 1)[-1].lower()
    return name


_REDUCE_NAMES: dict[Any, str] = {}
