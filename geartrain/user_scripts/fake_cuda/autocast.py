"""Implements `torch.autocast("cuda")` for the fake CUDA device."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from geartrain.common.torch_compat.autocast import CudaAutocast, ops_with_autocast_rule
from geartrain.user_scripts.fake_cuda.backend import BACKEND_NAME, kernel_registrar, torch_c
from geartrain.user_scripts.fake_cuda.import_hooks import patch_on_import

DISPATCH_KEY = "AutocastPrivateUse1"


class FakeCudaAutocast(CudaAutocast):
    """CUDA's autocast for tensors on the fake device."""

    def __init__(self) -> None:
        super().__init__(DISPATCH_KEY, "cuda", lambda tensor: tensor.is_cuda)

    def register(self) -> None:
        """Register the autocast kernels and make the "cuda" autocast settings control them."""
        super().register()
        patch_on_import({"torchvision": self._register_torchvision})
        torch_c.set_autocast_enabled(BACKEND_NAME, torch.is_autocast_enabled("cuda"))  # autocast may already be active
        for name in ("set_autocast_enabled", "set_autocast_dtype"):
            setattr(torch, name, _mirror_setter_to_backend(getattr(torch, name)))
        clear = torch.clear_autocast_cache

        def clear_all() -> None:
            self.cast_cache.clear()
            clear()

        torch.clear_autocast_cache = clear_all

    def _register_torchvision(self, module: Any) -> None:
        """Its operators, such as `roi_align`, run in fp32 and return the dtype of their input."""

        def run(op: Any, *args: Any) -> Any:
            with torch_c._ExcludeDispatchKeyGuard(self.dispatch_keys):
                result = self.cast(op(*self.cast(args, torch.float32)), args[0].dtype)
            return tuple(result) if isinstance(result, list) else result

        registrar = kernel_registrar("torchvision")
        for name in ops_with_autocast_rule("torchvision"):
            registrar.impl(name, DISPATCH_KEY, functools.partial(run, getattr(torch.ops.torchvision, name)), False)


def _mirror_setter_to_backend(setter: Callable[..., None]) -> Callable[..., None]:
    """Wrap an autocast setter so that setting "cuda" also sets the fake backend."""

    def set_both(*args: Any) -> None:
        setter(*args)
        if len(args) == 1 or args[0] == "cuda":  # the legacy signature implies "cuda"
            setter(BACKEND_NAME, *args[-1:])

    return set_both
