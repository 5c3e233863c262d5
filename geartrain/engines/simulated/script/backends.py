"""Rules of communication backends: what each takes, and how it refuses the rest."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import Buffer, Parameter

from geartrain.common.torch_compat import Call


def device_types(backend: str) -> list[torch.device]:
    """Devices whose tensors a backend takes, e.g. of "gloo" or "cpu:gloo,cuda:nccl"."""
    if ":" in backend:
        return [torch.device(part.split(":")[0]) for part in backend.split(",")]
    return [torch.device("cuda" if backend == "nccl" else "cpu")]


def check_devices(tensors: Sequence[Tensor], backend: str) -> None:
    """Raise what PyTorch raises where a group has NCCL alone and gets tensors that are on no GPU."""
    for tensor in tensors:
        if backend == "nccl" and not tensor.is_cuda:
            raise RuntimeError(
                f"No backend type associated with device type {tensor.device.type}\nNCCL takes tensors of GPUs only: "
                'move this one there, or ask for both backends: init_process_group("cpu:gloo,cuda:nccl")'
            )


def check_call(call: Call, backend: str) -> None:
    """Raise what the backend raises for a collective that it does not take."""
    for item in call.items:
        for tensor in (*item.gives, *item.gets):
            check_tensor(call.kind, tensor)
        if call.kind == "all_gather" and "nccl" not in backend:
            _check_equal_shares(item.gives[0], item.gets)


def check_tensor(kind: str, tensor: Tensor) -> None:
    """Raise what PyTorch raises where an operation between ranks is given a tensor that is spread over them."""
    if type(tensor) not in (Tensor, Parameter) and not isinstance(tensor, Buffer) and is_distributed(tensor):
        raise NotImplementedError(
            f"{kind} was given a {type(tensor).__name__}, of which each rank holds a part, and has no sharding "
            "strategy for it; give its part of this rank (`to_local()`), or use `redistribute` or `full_tensor`"
        )


def is_distributed(tensor: Tensor) -> bool:
    """Whether a tensor is a wrapper around what a rank holds of it, as DTensor is."""
    return hasattr(tensor, "to_local")


def _check_equal_shares(given: Tensor, gets: Sequence[Tensor]) -> None:
    for position, got in enumerate(gets):
        if got.numel() != given.numel():
            raise RuntimeError(
                f"all_gather: gloo takes tensors of one size only, and output {position} has {got.numel()} elements, "
                f"the input {given.numel()}; NCCL takes uneven ones: ask for it, or pad them to one size"
            )
