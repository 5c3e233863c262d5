"""Seeding and isolation of the global random number generators of PyTorch, NumPy and Python."""

from __future__ import annotations

import ctypes
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

_mps_users = 0
"""Open `including_generator_of` contexts for Apple's GPU. PyTorch does not say whether that is in use."""

_MT19937_BYTES = 625 * 4  # its key and its position
_last_numpy_state: tuple[bytes, Any] = (b"", None)


@contextmanager
def including_generator_of(device: torch.device) -> Iterator[None]:
    """Make the functions of this module cover the default generator of `device`, which is in use, in all threads."""
    global _mps_users
    is_mps = device.type == "mps"
    _mps_users += is_mps
    try:
        yield
    finally:
        _mps_users -= is_mps


def seed_rng(seed: int) -> None:
    """Seed the global generators, including that of the current CUDA device if CUDA is in use."""
    # torch.manual_seed would also queue a seed for uninitialized devices, which is slow and cannot be undone.
    torch.default_generator.manual_seed(seed)
    if _cuda_devices():
        torch.cuda.manual_seed(seed)
    if _mps_users:
        torch.mps.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


@contextmanager
def fork_rng(seed: int | None = None) -> Iterator[None]:
    """Restore the global generators on exit. If `seed` is given, seed them on entry."""
    python_state = random.getstate()
    numpy_state: Any = np.random.get_state(legacy=False)
    if "key" in numpy_state["state"]:  # NumPy restores a list many times faster than an array
        numpy_state["state"]["key"] = numpy_state["state"]["key"].tolist()
    mps_state = torch.mps.get_rng_state() if _mps_users else None
    with torch.random.fork_rng(devices=_cuda_devices()):
        try:
            if seed is not None:
                seed_rng(seed)
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)
            if mps_state is not None:
                torch.mps.set_rng_state(mps_state)


def get_global_rng_state() -> dict[str, Any]:
    """Return the state of the global generators, including that of the current CUDA device if CUDA is in use."""
    state = {"python": random.getstate(), "numpy": _numpy_state(), "torch": torch.get_rng_state()}
    if _cuda_devices():
        state["cuda"] = torch.cuda.get_rng_state()
    if _mps_users:
        state["mps"] = torch.mps.get_rng_state()
    return state


def _numpy_state() -> Any:
    """A loop's checkpointer asks in every step. NumPy needs 70 microseconds for that, and most loops never use it."""
    global _last_numpy_state
    generator = np.random.mtrand.get_bit_generator()
    if type(generator) is not np.random.MT19937:
        return np.random.get_state()
    memory = ctypes.string_at(generator.ctypes.state_address, _MT19937_BYTES)
    last_memory, state = _last_numpy_state
    if memory != last_memory or state[3]:  # drawing a normal number that it has kept leaves that memory as it is
        state = np.random.get_state()
        _last_numpy_state = (memory, state)
    return state


def set_global_rng_state(state: Mapping[str, Any]) -> None:
    """Restore a state that `get_global_rng_state` returned, possibly for another CUDA device."""
    global _last_numpy_state
    _last_numpy_state = (b"", None)  # the same memory may now come with a kept normal number
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state and _cuda_devices():
        torch.cuda.set_rng_state(state["cuda"])
    if "mps" in state and _mps_users:
        torch.mps.set_rng_state(state["mps"])


def _cuda_devices() -> list[int]:
    return [torch.cuda.current_device()] if torch.cuda.is_initialized() else []


def peek_random_numbers() -> tuple[float, ...]:
    """Return the next number of the global PyTorch, Python and NumPy generators without advancing them."""
    with fork_rng():
        gpu_numbers = [torch.rand((), device=f"cuda:{index}").item() for index in _cuda_devices()]
        if _mps_users:
            gpu_numbers.append(torch.rand((), device="mps").item())
        return torch.rand(()).item(), random.random(), np.random.random(), *gpu_numbers
