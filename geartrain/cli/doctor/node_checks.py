"""The checks of `geartrain doctor --train` that concern one node: its device, the codecs, and its link."""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Literal

import psutil
import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState, Payload, pack_bytes, unpack_bytes
from geartrain.comm.exchange.parts import CODECS
from geartrain.common.devices import device_name
from geartrain.common.errors import RunError
from geartrain.common.resource_limits import available_cores
from geartrain.common.units import format_bandwidth, format_memory, format_time
from geartrain.network.invite import Invite
from geartrain.network.probe import probe_server_link
from geartrain.pool.status import JobObserver

Outcome = Literal["passed", "failed", "not checked", "skipped"]
"""A check is "skipped" if it needs an invite or a program that is absent. That does not affect the verdict."""

_SHAPES = ((255, 257), (257,))  # odd sizes leave an incomplete block
_MATMUL_TOLERANCE = 2e-3  # allows for TF32
_DECODING_TOLERANCE = 2e-3

_EXPECTED_CODEC_ERRORS = {
    "none": 0.0,
    "fp16": 0.00021,
    "bf16": 0.0017,
    "int8": 0.0069,
    "int4": 0.105,
    "int2": 0.34,
    "top_k": 0.96,
    "random_k": 9.9,
    "low_rank": 0.99,
    "qsgd": 1.26,
    "terngrad": 1.62,
    "terngrad_shared": 1.62,
    "sign": 0.64,
    "scaled_sign": 0.6,
}
"""The relative error of each codec on the test's values, as measured on an x86-64 CPU."""

_CODEC_ERROR_TOLERANCE = 0.1  # relative; another device draws other random numbers


@dataclass(frozen=True, kw_only=True)
class NodeCheck:
    """The result of one check.

    Attributes:
        summary: What was found, or why it failed.
        details: The traceback of an error.
    """

    name: str
    outcome: Outcome
    summary: str
    details: str = ""


def run_check(name: str, check: Callable[[], str]) -> NodeCheck:
    """Call `check`, which returns a summary if it passes, and raises an exception if it fails."""
    try:
        return NodeCheck(name=name, outcome="passed", summary=check())
    except Exception as error:
        return NodeCheck(name=name, outcome="failed", summary=str(error), details=traceback.format_exc())


def check_device(device: torch.device) -> str:
    """Compare a matrix product with NumPy's, which tells a fault of PyTorch or the driver from one of ours."""
    matrix = torch.randn(256, 256, generator=torch.Generator().manual_seed(0))
    array = matrix.double().numpy()
    on_device = matrix.to(device)
    error = _relative_error((on_device @ on_device).cpu(), torch.from_numpy(array @ array))
    if not error <= _MATMUL_TOLERANCE:
        raise RunError(f"a matrix product on {device} has an error of {error:.0e}; check PyTorch and the driver")

    if device.type == "cuda":
        return f"{device_name(device)}, {format_memory(torch.cuda.get_device_properties(device).total_memory)}"
    return f"{device_name(device)}, {available_cores()} CPU core(s), {format_memory(psutil.virtual_memory().total)}"


def check_codecs(device: torch.device) -> str:
    """Check that each codec has its usual error on `device`, and that a node without a GPU can decode its payloads."""
    problems = []
    last_error = None
    for name, codec in CODECS.items():
        try:
            _check_codec(codec, _EXPECTED_CODEC_ERRORS[name], device)
        except Exception as error:
            first_line = str(error).partition("\n")[0]
            problems.append(f"{name} ({first_line})")
            last_error = error
    if problems:
        raise RunError(f"do not use these on {device.type}: {', '.join(problems)}") from last_error
    return f"all {len(CODECS)} encode and decode correctly on {device.type}"


def check_link(invite: Invite) -> str:
    """Check that this machine can exchange data through the job's server."""
    with closing(JobObserver(invite)) as observer:
        observer.read()  # says why the server cannot be used
    link = probe_server_link(invite)
    return f"{format_bandwidth(link.bandwidth)} through the server, round trip {format_time(link.round_trip)}"


def _check_codec(codec: Codec, expected_error: float, device: torch.device) -> None:
    spec = BucketSpec(_SHAPES, torch.float32, device)
    values = torch.randn(spec.numel, generator=torch.Generator().manual_seed(0))
    payload = _encode(codec, values.to(device, copy=True), spec)
    decoded = _decode(codec, payload, device)

    error = _relative_error(decoded, values)
    if not math.isclose(error, expected_error, rel_tol=_CODEC_ERROR_TOLERANCE):
        raise RunError(f"its error is {error:.2g}, expected {expected_error:.2g}")
    # A sparse codec drops most values, so its error is close to 1 even if it keeps the wrong ones.
    if not torch.cosine_similarity(decoded, values, dim=0) > 0.05:
        raise RunError("its result is unrelated to its input")
    if not _relative_error(_decode(codec, payload, torch.device("cpu")), decoded) <= _DECODING_TOLERANCE:
        raise RunError("a CPU decodes other values")

    values[0] = math.nan
    if _decode(codec, _encode(codec, values.to(device), spec), device)[0].isfinite():
        raise RunError("it hides a NaN")


def _encode(codec: Codec, values: Tensor, spec: BucketSpec) -> Payload:
    # As in an elastic job, the random numbers that all nodes share come from the CPU.
    state = CodecState(torch.Generator(spec.device).manual_seed(1), torch.Generator().manual_seed(2))
    codec.init_state(spec, state)
    state.statistic = codec.local_statistic(values, spec, state)
    return codec.encode(values, spec, state)


def _decode(codec: Codec, payload: Payload, device: torch.device) -> Tensor:
    """Decode the bytes of `payload` on `device`, and return the values on the CPU."""
    spec = BucketSpec(_SHAPES, torch.float32, device)
    sent = unpack_bytes(pack_bytes(payload.sent).to(device), payload.sent)
    shared = tuple(tensor.to(device) for tensor in payload.shared)
    decoded = torch.empty(spec.numel, device=device)
    codec.decode(Payload(sent, shared), spec, decoded)
    return decoded.cpu()


def _relative_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())
