"""Single places of PyTorch's Python code that know real GPUs only."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch

from geartrain.common.errors import ScriptError
from geartrain.engines.simulated.fake_cuda import pinned, refusals
from geartrain.engines.simulated.fake_cuda.backend import registrar


def refuse_graphs() -> None:
    """CUDA graphs replay what a device has recorded, and nothing records here."""
    cuda: Any = torch.cuda
    cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    change = "run the model without capturing it"
    for name in ("CUDAGraph", "graph", "make_graphed_callables"):
        cuda.__dict__[name] = cuda.graphs.__dict__[name] = refusals.refused(name, "captures a CUDA graph", change)


def refuse_replicas() -> None:
    """`torch.nn.DataParallel` computes in one thread for each GPU of the process."""
    core: Any = torch._C
    core._broadcast_coalesced = core._scatter = refusals.refused(
        "DataParallel",
        "spreads a model over several GPUs of one process",
        "use DistributedDataParallel, a rank for each GPU",
    )


def refuse_strided_nesting() -> None:
    """Nested tensors of this layout make tensors of their parts in the core, where none are labelled; jagged ones work.

    To be called once: the dispatcher keeps it for good.
    """

    aten, core = registrar("aten"), torch._C
    for name in core._dispatch_get_registrations_for_dispatch_key("NestedTensorCPU"):
        for key in ("NestedTensorPrivateUse1", "NestedTensorCUDA"):
            aten.impl(name.removeprefix("aten::"), key, _refuse_nesting, False)


def refuse_strided_nesting_there() -> None:
    """The core makes such a tensor on a GPU without asking anybody, so scripts are asked before."""
    core: Any = torch._C
    nested = core._nested
    make = nested.nested_tensor

    @functools.wraps(make)
    def nested_tensor(*args: Any, device: Any = None, **kwargs: Any) -> Any:
        if device is not None and torch.device(device).type != "cpu":
            _refuse_nesting()
        return make(*args, device=device, **kwargs)

    nested.nested_tensor = nested_tensor


def _refuse_nesting(*args: Any, **kwargs: Any) -> None:
    does, change = "has a nested tensor of the old layout on a GPU", "make it with layout=torch.jagged"
    raise ScriptError(refusals.text(does, change))


def backward_in_one_thread() -> None:
    """PyTorch runs the backward of a device in a thread of that device; there is none here."""
    graph: Any = torch.autograd.graph
    autograd: Any = torch.autograd
    run = graph._engine_run_backward

    @functools.wraps(run)
    def run_here(*args: Any, **kwargs: Any) -> Any:
        with torch.autograd.set_multithreading_enabled(False):
            return run(*args, **kwargs)

    graph._engine_run_backward = autograd._engine_run_backward = run_here


def leave_uncompiled(dynamo: Any) -> None:
    """`torch.compile` would write kernels for a GPU: what it is given runs as it stands."""
    dynamo.set_stance("force_eager")


def random_as_on_the_cpu(dtensor_random: Any) -> None:
    """DTensor gives each part of a tensor its own numbers by the state of a GPU's generator, which there is none of."""
    supported = dtensor_random.is_rng_supported_mesh
    supported.__code__ = (lambda device_mesh: False).__code__  # other modules have imported it by name


def fit_ddp(distributed: Any) -> None:
    """DDP times itself on devices that it knows, and takes pinned memory to look for unused parameters."""
    if not distributed.is_available():
        return
    distributed.Logger.set_runtime_stats_and_log = lambda logger: None
    reducer: Callable[..., Any] = distributed.Reducer

    def reduce(*args: Any, **kwargs: Any) -> Any:
        pinned.let_core_pin()
        return reducer(*args, **kwargs)

    distributed.Reducer = reduce


def synchronize_with_the_cpu() -> None:
    """PowerSGD's hook waits for a model by `torch.cuda.synchronize` wherever there are GPUs, also for one on "cpu"."""
    cuda: Any = torch.cuda
    synchronize = cuda.synchronize

    @functools.wraps(synchronize)
    def wait(device: Any = None) -> None:
        if getattr(device, "type", device) != "cpu":
            synchronize(device)

    cuda.synchronize = wait


def tell_torchscript(names: Iterable[str]) -> None:
    """TorchScript knows PyTorch's functions by their identity: tell it of those that were replaced."""
    table: dict[int, str] | None = torch.jit._builtins._builtin_table
    if table is not None:  # else it will find the new ones
        table.update({id(getattr(torch, name)): f"aten::{name}" for name in names})


def let_scripts_profile() -> None:
    """A profile of "CUDA" has what its library finds of a GPU: nothing. Without that library it would complain."""
    profiler: Any = torch.autograd.profiler
    activities: Any = profiler.ProfilerActivity
    profiler._supported_activities = lambda: {activities.CPU, activities.CUDA}


def fit_cudnn() -> None:
    """cuDNN is there, as scripts ask; nothing is given to it."""
    cudnn: Any = torch.backends.cudnn
    cudnn.is_available = lambda: True
    cudnn.version = lambda: 91002
    cudnn.is_acceptable = lambda tensor: False
