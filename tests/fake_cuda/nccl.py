"""A process group with NCCL's rules and streams, whose data travels over gloo.

A collective blocks until all ranks have launched it. So ranks that use two groups in different orders, which may hang
under NCCL, always time out here. Its result still counts as unfinished until a stream waits for it.
"""

import itertools
import threading
import uuid
import zlib
from collections import defaultdict
from datetime import timedelta
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.utils._pytree import tree_map_only

from geartrain.common.torch_compat.process_group_registry import _replace_registered_group, make_gloo_group
from tests.fake_cuda import activity, sanitizer, streams
from tests.fake_cuda.kernels import tensors_in, to_cpu

TIMEOUT = timedelta(seconds=120)

_IN_PLACE_COLLECTIVES = ("allreduce", "allreduce_coalesced", "broadcast", "reduce")
_ALL_TO_ALL_COLLECTIVES = ("alltoall", "alltoall_base", "all_to_all_single")
_LIST_COLLECTIVES = ("allgather", "gather", "reduce_scatter", "scatter")
_FLAT_COLLECTIVES = (
    *("_allgather_base", "all_gather_single", "allgather_into_tensor_coalesced", "all_gather_single_coalesced"),
    *("_reduce_scatter_base", "reduce_scatter_single"),
    *("reduce_scatter_tensor_coalesced", "reduce_scatter_single_coalesced"),
)


def install():
    make_group = c10d._new_process_group_helper

    def make_registered_group(size, rank, ranks, backend, store, name, *args, **kwargs):
        config = str(c10d.BackendConfig(dist.Backend(backend)))
        if "nccl" not in config:
            return make_group(size, rank, ranks, backend, store, name, *args, **kwargs)
        gloo, store = make_group(size, rank, ranks, dist.Backend("gloo"), store, name, *args, **kwargs)
        if not isinstance(gloo, dist.ProcessGroup):  # this rank is not a member
            return gloo, store
        group = NcclGroup(gloo, store, accepts_cpu="gloo" in config)
        _replace_registered_group(gloo, group)
        c10d._world.pg_map[group] = (backend, store)
        c10d._world.pg_backend_config[group] = config
        return group, store

    def make_unregistered_group(store, rank, size, timeout):
        return NcclGroup(make_gloo_group(store, rank, size, timeout), store, accepts_cpu=True)

    c10d._new_process_group_helper = make_registered_group
    c10d.default_pg_nccl_timeout = TIMEOUT
    patch("geartrain.runtime.real.rank.make_nccl_group", make_unregistered_group).start()


class NcclGroup(dist.ProcessGroup):
    """The group of the backend "nccl" or, with `accepts_cpu`, of "cpu:gloo,cuda:nccl"."""

    supports_coalescing = True
    supports_splitting = False

    def __init__(self, gloo, store, accepts_cpu):
        super().__init__(gloo.rank(), gloo.size())
        self._gloo = gloo
        self._store = store
        self._accepts_cpu = accepts_cpu
        self._transport = make_gloo_group(dist.PrefixStore("nccl", store), gloo.rank(), gloo.size(), TIMEOUT)
        self._id = store.compare_set("nccl-id", "", uuid.uuid4().hex).decode()
        # Collectives and batches use the key None. Other messages have a stream for each peer.
        self._streams = defaultdict(streams.Stream)
        self._transfers = defaultdict(list)
        self._batch = None

    def getBackendName(self):
        return "nccl"

    @property
    def group_name(self):
        return self._gloo.group_name

    @property
    def _device_types(self):
        return [torch.device("cuda"), torch.device("cpu")] if self._accepts_cpu else [torch.device("cuda")]

    def _get_backend(self, device):
        return self if device.type == "cuda" else self._cpu_group()._get_backend(device)

    def get_group_store(self):
        return self._store

    def _cpu_group(self):
        if not self._accepts_cpu:
            raise RuntimeError("No backend type associated with device type cpu")
        return self._gloo

    def barrier(self, *args, **kwargs):
        return self._gloo.barrier()

    def _collective(self, name, *args, **kwargs):
        if not any(tensor.is_cuda for tensor in tensors_in(args)):
            return getattr(self._cpu_group(), name)(*args, **kwargs)
        options = kwargs.get("opts", args[-1])
        outputs = tensors_in(args[0])
        inputs = outputs if name in _IN_PLACE_COLLECTIVES else tensors_in(args[1])
        # NCCL copies a list with a tensor for each rank through a flat buffer, so those may have any strides.
        own_tensors = outputs if "scatter" in name else inputs
        _check_tensors(inputs + outputs, dense=own_tensors)
        if getattr(options, "reduceOp", None) in (dist.ReduceOp.BAND, dist.ReduceOp.BOR, dist.ReduceOp.BXOR):
            raise ValueError("NCCL has no bitwise reductions")

        with torch._C._DisableTorchDispatch(), torch.no_grad():
            sizes = [] if name in _ALL_TO_ALL_COLLECTIVES else [tensor.numel() for tensor in own_tensors]
            self._check_ranks_agree(f"{name} of {own_tensors[0].dtype} {sizes}")
            cpu_args = to_cpu(args)
            if name in _FLAT_COLLECTIVES:  # unlike gloo, NCCL ignores their shapes
                cpu_args = tree_map_only(torch.Tensor, lambda tensor: tensor.view(-1), cpu_args)
            getattr(self._transport, name)(*cpu_args, **kwargs).wait()

        is_source = name == "broadcast" and getattr(options, "rootRank", options) == self.rank()
        work = self._launch(name, None, inputs, [] if is_source else outputs)
        if getattr(options, "asyncOp", True):
            return work
        work.wait()
        return None  # as NCCL does for a collective on the caller's stream

    def _check_ranks_agree(self, description):
        checksum = zlib.crc32(description.encode())
        extremes = torch.tensor([checksum, -checksum], device="cpu")
        self._transport.allreduce(extremes, dist.ReduceOp.MAX, TIMEOUT).wait()
        if extremes.tolist() != [checksum, -checksum]:
            raise RuntimeError(f"Mismatched collectives: rank {self.rank()} launched {description}, another did not")

    def _launch(self, name, peer, read, written):
        stream = self._streams[peer]
        streams.wait_stream(stream.stream_id, streams.current.stream)
        sanitizer.launch(name, stream.stream_id, read, written, keeps_tensors_alive=True)
        self._transfers[peer] = [transfer for transfer in self._transfers[peer] if not transfer.is_done]
        return _Work(stream.record_event(), list(self._transfers[peer]), read + written)

    def send(self, tensors, destination, tag=0):
        if not tensors[0].is_cuda:
            return self._cpu_group().send(tensors, destination, tag)
        return self._post("send", tensors[0], self.rank(), destination)

    def recv(self, tensors, source, tag=0):
        if not tensors[0].is_cuda:
            return self._cpu_group().recv(tensors, source, tag)
        return self._post("recv", tensors[0], source, self.rank())

    def recv_anysource(self, tensors, tag=0):
        if tensors[0].is_cuda:
            raise RuntimeError("NCCL cannot receive from any source")
        return self._cpu_group().recv_anysource(tensors, tag)

    def _post(self, name, tensor, source, destination):
        _check_tensors([tensor], dense=[tensor])
        is_batched = self._batch is not None
        peer = destination if name == "send" else source
        key = None if is_batched else peer
        data = to_cpu(tensor).as_strided([tensor.numel()], [1])
        self._transfers[key].append(_Transfer(getattr(self._transport, name)([data], peer, 0)))  # NCCL ignores tags
        work = self._launch(name, key, [tensor], [tensor] if name == "recv" else [])
        message = activity.Message(self._id, is_batched, source, destination, tensor.nbytes)
        if is_batched:
            self._batch.append(message)
            return None  # only the whole batch has a handle
        activity.record_messages([message])
        return work

    def _start_coalescing(self, device):
        self._batch = []

    def _end_coalescing(self, device):
        activity.record_messages(self._batch)
        self._batch = None
        return self._launch("batch", None, [], [])


def _collective_method(name):
    return lambda group, *args, **kwargs: group._collective(name, *args, **kwargs)


for _name in (*_IN_PLACE_COLLECTIVES, *_ALL_TO_ALL_COLLECTIVES, *_LIST_COLLECTIVES, *_FLAT_COLLECTIVES):
    setattr(NcclGroup, _name, _collective_method(_name))


def _check_tensors(tensors, dense):
    if len({tensor.device for tensor in tensors}) > 1:
        raise RuntimeError("Expected all tensors of a collective to be on the same device")
    for tensor in dense:
        if tensor.dtype is torch.int16:
            raise TypeError("NCCL does not support int16")
        if not tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True)).is_contiguous():
            raise ValueError("NCCL needs contiguous tensors")


class _Transfer:
    """A send or receive of gloo, which hangs if it is waited for twice."""

    def __init__(self, work):
        self._work = work
        self._lock = threading.Lock()

    @property
    def is_done(self):
        return self._work is None

    def finish(self):
        with self._lock:
            if self._work is not None:
                self._work.wait()
                self._work = None


class _Work(dist.Work):
    """As with NCCL, `wait` orders only the current stream, and the tensors stay allocated until then."""

    def __init__(self, event, transfers, tensors):
        super().__init__()
        self._event = event
        self._transfers = transfers
        self._tensors = tensors

    def wait(self, timeout=None):
        for transfer in self._transfers:
            transfer.finish()
        self._event.wait()
        self._tensors = []
        return True

    def is_completed(self):
        return self._event.query() and self.wait()


def unmatched_messages(threads):
    """Replay each thread's batches of messages under NCCL's strictest behavior, and return those that would hang.

    No message is buffered: a batch ends only when its peers have reached batches with the other ends of its messages.
    """
    threads = [[list(batch) for batch in batches] for batches in threads]
    while threads := [batches for batches in threads if batches]:
        matched = False
        for first, second in itertools.combinations([batches[0] for batches in threads], 2):
            for message in list(first):
                if message in second:
                    first.remove(message)
                    second.remove(message)
                    matched = True
        if not matched:
            return [batches[0] for batches in threads]
        threads = [[batch for batch in batches if batch] for batches in threads]
    return []
