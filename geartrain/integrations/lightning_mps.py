"""Lets a `DDPStrategy` of Lightning run on an Apple GPU, for whose tensors PyTorch has no process group.

There is only one such device, so the strategy has nothing to reduce, and behaves like that for a single device.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from lightning.pytorch.accelerators import MPSAccelerator
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.strategies import Strategy as LightningStrategy
from lightning.pytorch.trainer.connectors import accelerator_connector

from geartrain.attach.init import init


class MpsCapableStrategy(DDPStrategy):
    """On any other device, this is `DDPStrategy`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        if MPSAccelerator.is_available():
            _let_trainers_accept_it()

    @property
    def _is_on_mps(self) -> bool:
        return bool(self.root_device.type == "mps")

    def setup_distributed(self) -> None:
        """Leave the process group to geartrain. Lightning would bind it to the device."""
        if not self._is_on_mps:
            super().setup_distributed()
            return
        self.set_world_ranks()
        init()

    def setup(self, trainer: Any) -> None:
        """Do not broadcast the weights, or let TorchMetrics gather its states."""
        if not self._is_on_mps:
            super().setup(trainer)
            return
        LightningStrategy.setup(self, trainer)
        if (metrics := sys.modules.get("torchmetrics.metric")) is not None:
            vars(metrics)["jit_distributed_available"] = None  # for those that the script creates later
            for module in self.lightning_module.modules():
                if isinstance(module, metrics.Metric):
                    module.distributed_available_fn = None

    def _setup_model(self, model: Any) -> Any:
        return model if self._is_on_mps else super()._setup_model(model)

    def reduce(self, tensor: Any, *args: Any, **options: Any) -> Any:
        """Return the reduction over all processes."""
        return tensor if self._is_on_mps else super().reduce(tensor, *args, **options)

    def all_gather(self, tensor: Any, *args: Any, **options: Any) -> Any:
        """Return the tensors of all processes."""
        return tensor if self._is_on_mps else super().all_gather(tensor, *args, **options)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of the process `src`."""
        return obj if self._is_on_mps else super().broadcast(obj, src)

    def barrier(self, *args: Any, **options: Any) -> None:
        """Wait for all processes."""
        if not self._is_on_mps:
            super().barrier(*args, **options)


@functools.cache
def _let_trainers_accept_it() -> None:
    """On a Mac, a `Trainer` refuses every `DDPStrategy` by its class."""
    connector: Any = accelerator_connector._AcceleratorConnector
    check = connector._check_config_and_set_final_flags

    def check_others(self: Any, strategy: Any, **options: Any) -> None:
        is_capable = isinstance(strategy, MpsCapableStrategy)
        check(self, strategy="auto" if is_capable else strategy, **options)
        if is_capable:
            self._strategy_flag = strategy

    connector._check_config_and_set_final_flags = check_others
