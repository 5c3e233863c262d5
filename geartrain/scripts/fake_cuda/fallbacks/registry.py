"""Installs the fallbacks: stand-ins for packages that consist of CUDA kernels, and patches for libraries."""

from __future__ import annotations

import importlib.abc
import importlib.metadata
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from geartrain.scripts.fake_cuda.fallbacks.apex import APEX_MODULES
from geartrain.scripts.fake_cuda.fallbacks.deepspeed_ops import patch_deepspeed_builder
from geartrain.scripts.fake_cuda.fallbacks.flash_attn import (
    FLASH_ATTN_MODULES,
    FLASH_ATTN_VERSION,
    replace_flash_implementations,
    replace_hub_kernels,
)
from geartrain.scripts.fake_cuda.fallbacks.symmetric_memory import register_unfused_kernels
from geartrain.scripts.fake_cuda.fallbacks.triton import (
    hide_triton_from_transformers,
    reject_triton_launches,
)
from geartrain.scripts.fake_cuda.import_hooks import patch_on_import

_CONTENTS = APEX_MODULES | FLASH_ATTN_MODULES
_MODULE_NAMES = {name.rsplit(".", depth)[0] for name in _CONTENTS for depth in range(name.count(".") + 1)}


def install_library_fallbacks() -> None:
    """Provide the fallbacks to every later import in this process."""
    sys.meta_path.insert(0, _FallbackModuleImporter())
    patch_on_import(
        {
            "deepspeed.ops.op_builder.builder": patch_deepspeed_builder,
            "kernels": replace_hub_kernels,
            "torch.distributed._symmetric_memory": register_unfused_kernels,
            "torch.nn.attention": replace_flash_implementations,
            "transformers.utils.import_utils": hide_triton_from_transformers,
            "triton": reject_triton_launches,
        }
    )


class _FallbackModuleImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the stand-ins, even where the real packages are installed, if the script sees a GPU."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _MODULE_NAMES or not torch.cuda.is_available():
            return None
        is_own_module = Path(sys.path[0], f"{name}.py").exists()
        return None if is_own_module else ModuleSpec(name, self, is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        vars(module).update(_CONTENTS.get(module.__name__, {}))
        for name in _MODULE_NAMES:
            if name.rpartition(".")[0] == module.__name__:
                importlib.import_module(name)

    def find_distributions(self, context: Any = None) -> list[importlib.metadata.Distribution]:
        """List flash-attn as installed, since Transformers looks for its metadata."""
        is_wanted = getattr(context, "name", None) in (None, "flash_attn", "flash-attn") and torch.cuda.is_available()
        return [_FlashAttnDistribution()] if is_wanted else []


class _FlashAttnDistribution(importlib.metadata.Distribution):
    def read_text(self, filename: str) -> str | None:
        metadata = f"Name: flash-attn\nVersion: {FLASH_ATTN_VERSION}\n"
        return {"METADATA": metadata, "top_level.txt": "flash_attn\n"}.get(filename)

    def locate_file(self, path: Any) -> Any:
        return Path(__file__).parent / path
