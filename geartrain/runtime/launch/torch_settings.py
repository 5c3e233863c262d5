"""Carries the caller's global PyTorch settings, and a share of its cores, to the processes that train for it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from operator import attrgetter
from typing import Any

import torch

from geartrain.common.resource_limits import available_cores
from geartrain.common.torch_compat.introspection import changed_config_entries

# These have no descriptor by which to find them. A general precision precedes those that override it.
_BACKEND_ATTRIBUTES = (
    "cuda.matmul.allow_fp16_accumulation",
    "cuda.matmul.allow_fp16_reduced_precision_reduction",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    "cuda.matmul.fp32_precision",
    "cudnn.conv.fp32_precision",
    "cudnn.rnn.fp32_precision",
    "mkldnn.matmul.fp32_precision",
    "mkldnn.conv.fp32_precision",
    "mkldnn.rnn.fp32_precision",
    "quantized.engine",
)


@dataclass(frozen=True)
class _Setting:
    read: Callable[[], Any]
    write: Callable[[Any], object]


@dataclass(frozen=True)
class TorchSettings:
    """A picklable copy of PyTorch's global settings.

    Attributes:
        values: Precision, determinism, the default dtype and the switches of `torch.backends`, by name.
        configs: The changed entries of each configuration module, such as `torch.compiler.config`.
    """

    values: dict[str, Any]
    configs: dict[str, dict[str, Any]]

    @classmethod
    def capture(cls) -> TorchSettings:
        """Return the settings of this process."""
        values = {}
        for name, setting in _settings().items():
            # PyTorch refuses to read an old TF32 switch once a new one is set, and older versions lack some.
            with suppress(RuntimeError, AttributeError):
                values[name] = setting.read()
        configs: dict[str, dict[str, Any]] = {}
        for name, module in sys.modules.copy().items():
            if name.startswith("torch.") and hasattr(type(module), "save_config"):
                for key, value in changed_config_entries(module).items():
                    if isinstance(value, int | float | str | None):  # the others are registries of this process
                        configs.setdefault(name, {})[key] = value
        return cls(values, configs)

    def apply(self) -> None:
        """Give this process the same settings."""
        settings = _settings()
        for name, value in self.values.items():
            if settings[name].read() != value:
                settings[name].write(value)
        for name, config in self.configs.items():
            import_module(name).load_config(config)


def _settings() -> dict[str, _Setting]:
    """Return the accessors of PyTorch's global settings, in the order in which to write them."""
    backends = torch.backends
    settings = {
        "default_dtype": _Setting(torch.get_default_dtype, torch.set_default_dtype),
        "matmul_precision": _Setting(torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
        "deterministic": _Setting(torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        "fill_uninitialized_memory": _attribute(torch.utils.deterministic, "fill_uninitialized_memory"),
        "detect_anomaly": _Setting(
            lambda: (torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()),
            lambda flags: torch.set_anomaly_enabled(*flags),
        ),
        "flush_denormal": _Setting(lambda: sys.float_info.min / 2 == 0, torch.set_flush_denormal),
        "sharing": _Setting(torch.multiprocessing.get_sharing_strategy, torch.multiprocessing.set_sharing_strategy),
        "mha_fastpath": _Setting(backends.mha.get_fastpath_enabled, backends.mha.set_fastpath_enabled),
    }
    for name, read in vars(backends.cuda).items():
        if name.endswith("_sdp_enabled"):
            settings[name] = _Setting(read, getattr(backends.cuda, f"enable_{name.removesuffix('_enabled')}"))
    for module in (backends, backends.cudnn, backends.mkldnn):
        for name, member in vars(type(module)).items():
            if isinstance(member, backends.ContextProp):
                settings[f"{module.__name__}.{name}"] = _attribute(module, name)
    for path in _BACKEND_ATTRIBUTES:
        owner, _, name = path.rpartition(".")
        with suppress(AttributeError):
            settings[path] = _attribute(attrgetter(owner)(backends), name)
    return settings


def _attribute(owner: object, name: str) -> _Setting:
    return _Setting(partial(getattr, owner, name), partial(setattr, owner, name))


def requested_threads() -> int | None:
    """Return the number of threads that `OMP_NUM_THREADS` asks for, if it is set."""
    text = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()  # the rest is for nested regions
    return int(text) if text.isdecimal() and int(text) > 0 else None


def threads_per_rank(num_ranks: int) -> int:
    """Return `OMP_NUM_THREADS`, or else an equal share of this node's cores, but no more than the caller uses."""
    import psutil

    cores = min(available_cores(), psutil.cpu_count(logical=False) or available_cores())
    return requested_threads() or max(1, min(cores // num_ranks, torch.get_num_threads()))
