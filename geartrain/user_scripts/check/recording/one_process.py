"""Lets a script train on one rank although it names several devices."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import DistributedSampler

from geartrain.user_scripts.check.recording.patches import override_argument
from geartrain.user_scripts.fake_cuda.import_hooks import patch_on_import


def accept_device_lists() -> None:
    """Make Lightning train on the first of its `devices`. Only its sampler takes their number for the world size."""

    def validate_settings(environment: object, num_devices: int, num_nodes: int) -> None:
        override_argument(DistributedSampler, "__init__", "num_replicas", 1)

    def patch(module: Any) -> None:
        module.TorchElasticEnvironment.validate_settings = validate_settings

    packages = ("lightning.fabric", "lightning_fabric")
    patch_on_import({f"{package}.plugins.environments.torchelastic": patch for package in packages})


def force_one_process() -> None:
    """Overrule the world size that a script gives to PyTorch. Its own arithmetic still uses that number."""
    override_argument(torch.multiprocessing, "spawn", "nprocs", 1)
    override_argument(torch.distributed, "init_process_group", "world_size", 1)
    override_argument(DistributedSampler, "__init__", "num_replicas", 1)
