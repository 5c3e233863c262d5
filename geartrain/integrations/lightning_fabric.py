"""A strategy for Lightning Fabric. Users import it from `geartrain.integrations.lightning`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from pathlib import Path
from typing import Any

from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from torch import nn
from torch.optim import Optimizer

from geartrain.attach.job import AttachedJob
from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Strategy
from geartrain.integrations.lightning_shared import BackwardSyncControl, StartMethod, strategy_state_folder
from geartrain.integrations.loop_adapter import TrainingLoopAdapter


class GeartrainFabricStrategy(FabricDDPStrategy):
    """The Lightning Fabric counterpart of `GeartrainStrategy`. Call `finish()` after training.

    In an elastic job, divide the data with `fabric.strategy.job.shard(loader)` in place of `setup_dataloaders`.

    Args:
        strategy, skip_unused, process_group_backend, timeout, start_method: See `GeartrainStrategy`.

    Example:
        fabric = Fabric(devices=8, strategy=GeartrainFabricStrategy("diloco:period=50"))
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
        ...  # the training loop
        fabric.strategy.finish()
    """

    def __init__(
        self,
        strategy: str | Strategy | None = None,
        *,
        skip_unused: bool = False,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
    ) -> None:
        super().__init__(process_group_backend=process_group_backend, timeout=timeout, start_method=start_method)
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._backward_sync_control = BackwardSyncControl()
        self._modules: list[nn.Module] = []
        self._optimizers: list[Optimizer] = []

    @property
    def job(self) -> AttachedJob:
        """The result of `geartrain.attach` for the models and optimizers that have been set up."""
        if self._loop.job is None:
            raise StrategyError("there is no job yet; call fabric.setup(model, optimizer) first")
        return self._loop.job

    def setup_module(self, module: nn.Module) -> nn.Module:
        """Return the module without a DDP wrapper, because the geartrain strategy does all communication."""
        self._modules.append(module)
        return module

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Attach the strategy to all optimizers so far, and to the modules that have their parameters."""
        if not any(_is_trained_by(module, optimizer) for module in self._modules):
            raise StrategyError("set up the model before its optimizer: fabric.setup(model, optimizer)")
        self._optimizers.append(optimizer)
        trained = [module for module in self._modules if any(_is_trained_by(module, each) for each in self._optimizers)]
        self._model = trained[0] if len(trained) == 1 else nn.ModuleList(trained)
        self._loop.abort()
        self._attach_strategy()
        return optimizer

    def _attach_strategy(self) -> None:
        self._loop.attach_strategy(
            self._model,
            self._optimizers,
            num_microbatches=1,
            last_backward=lambda: not self._backward_sync_control.accumulating,
        )

    def finish(self) -> None:
        """Complete in-flight communication and detach the strategy. All workers then have the same model."""
        self._loop.detach_strategy()
        self._optimizers.clear()

    def common_model(self) -> AbstractContextManager[None]:
        """Return a context manager that temporarily gives all workers the same weights, for evaluation.

        Replicas that have diverged are averaged. `fabric.save` saves these same weights.
        """
        return self._loop.use_synchronized_model()

    def save_checkpoint(self, path: str | Path, state: dict[str, Any], *options: Any, **named: Any) -> None:
        with self._loop.use_synchronized_model():
            super().save_checkpoint(path, state, *options, **named)
            self._loop.save_strategy_state(strategy_state_folder(path))

    def load_checkpoint(self, path: str | Path, state: Any = None, *options: Any, **named: Any) -> Any:
        remainder = super().load_checkpoint(path, state, *options, **named)
        if isinstance(state, Mapping) and self._loop.job is not None:  # otherwise nothing is restored
            if self.job.step > 0:  # drop the state of the steps so far
                self._loop.abort()
                self._attach_strategy()
            self._loop.load_strategy_state(strategy_state_folder(path))
        return remainder


def _is_trained_by(module: nn.Module, optimizer: Optimizer) -> bool:
    first_parameter = optimizer.param_groups[0]["params"][0]
    return any(first_parameter is parameter for parameter in module.parameters())
