"""A strategy for Lightning: `Trainer(strategy=GeartrainStrategy("diloco:period=50"))`, and the same for Fabric."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.optim import Optimizer

from geartrain.api.integrations.library_loop import FOLDER, LibraryLoop
from geartrain.common.errors import StrategyError
from geartrain.training.core.strategy import Strategy

StartMethod = Literal["popen", "spawn", "fork", "forkserver"]


class GeartrainStrategy(DDPStrategy):
    """Trains as Lightning's DDPStrategy does, with the exchange of a geartrain strategy in place of the all-reduce.

    Processes, devices, samplers and metrics are those of DDP. The LightningModule does not change; gradient
    accumulation, clipping, schedulers, callbacks and checkpoints work. A checkpoint `NAME.ckpt` has a folder
    `NAME.ckpt.geartrain` beside it if the strategy has a state to go on with.

    Args:
        strategy: in text or a value; one that is attachable.
        skip_unused: like DDP's `find_unused_parameters`, see `geartrain.attach`.
        process_group_backend, timeout, start_method: as of Lightning's DDPStrategy.

    Example:
        trainer = Trainer(accelerator="gpu", devices=8, strategy=GeartrainStrategy("diloco:period=50"))

    Raises StrategyError for strategies that fit into no loop, for several optimizers, and for float16 mixed precision
    where workers train models of their own.
    """

    def __init__(
        self,
        strategy: str | Strategy,
        *,
        skip_unused: bool = False,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
    ) -> None:
        super().__init__(process_group_backend=process_group_backend, timeout=timeout, start_method=start_method)
        self._loop = LibraryLoop(strategy, skip_unused=skip_unused)
        self._accumulating = False

    def configure_ddp(self) -> None:
        """The model stays as it is: nothing but the strategy exchanges."""

    def on_train_start(self) -> None:
        """Weights and optimizer are there, also those of a checkpoint."""
        super().on_train_start()
        trainer = self.lightning_module.trainer
        self._loop.begin(
            self.lightning_module,
            self.optimizers,
            accumulate=trainer.accumulate_grad_batches,
            last_backward=lambda: not self._accumulating,
            scaled=getattr(self.precision_plugin, "scaler", None) is not None,
            clips=bool(trainer.gradient_clip_val),
        )
        if trainer.ckpt_path is not None:
            self._loop.load(_beside(trainer.ckpt_path))

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Lightning accumulates: the backwards in here are not the last of their step."""
        before, self._accumulating = self._accumulating, True
        try:
            yield
        finally:
            self._accumulating = before

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **options: Any
    ) -> Any:
        """Run the closure, which has forward and backward in it, before the step begins and not inside of it."""
        first = [closure()]
        stepper = self._loop.optimizer or optimizer
        return super().optimizer_step(stepper, lambda: first.pop() if first else closure(), model, **options)

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._loop.apply_pending_updates()

    def on_train_end(self) -> None:
        super().on_train_end()
        self._loop.end()

    def teardown(self) -> None:
        """After errors, too."""
        self._loop.leave()
        super().teardown()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        self._loop.apply_pending_updates()
        state: dict[str, Any] = super().lightning_module_state_dict()
        return state

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if "optimizer_states" in checkpoint:  # else only weights were asked for
            self._loop.save(_beside(filepath))

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        if self.local_rank == 0:
            shutil.rmtree(_beside(filepath), ignore_errors=True)


class GeartrainFabricStrategy(FabricDDPStrategy):
    """The same for Lightning Fabric; `finish()` ends the training.

    Args:
        strategy, skip_unused, process_group_backend, timeout, start_method: as of `GeartrainStrategy`.

    Example:
        fabric = Fabric(devices=8, strategy=GeartrainFabricStrategy("diloco:period=50"))
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
        ...  # the training loop
        fabric.strategy.finish()
    """

    def __init__(
        self,
        strategy: str | Strategy,
        *,
        skip_unused: bool = False,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
    ) -> None:
        super().__init__(process_group_backend=process_group_backend, timeout=timeout, start_method=start_method)
        self._loop = LibraryLoop(strategy, skip_unused=skip_unused)
        self._backward_sync_control = _Accumulation()
        self._modules: list[nn.Module] = []
        self._optimizers: list[Optimizer] = []

    def setup_module(self, module: nn.Module) -> nn.Module:
        """The model stays as it is: nothing but the strategy exchanges."""
        self._modules.append(module)
        return module

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Attach the strategy to the optimizer and the module that has its parameters."""
        self._optimizers.append(optimizer)
        trained = optimizer.param_groups[0]["params"][0]
        owners = [module for module in self._modules if any(trained is parameter for parameter in module.parameters())]
        if not owners:
            raise StrategyError("set up the model before its optimizer: fabric.setup(model, optimizer)")
        self._model = owners[0]
        self._begin()
        return optimizer

    def _begin(self) -> None:
        self._loop.begin(
            self._model,
            self._optimizers,
            accumulate=1,
            last_backward=lambda: not self._backward_sync_control.accumulating,
            scaled=getattr(self.precision, "scaler", None) is not None,
        )

    def optimizer_step(self, optimizer: Optimizer, **options: Any) -> Any:
        return super().optimizer_step(self._loop.optimizer or optimizer, **options)

    def finish(self) -> None:
        """Training is complete: what is in flight arrives, and all workers have the same model."""
        self._loop.end()
        self._optimizers.clear()

    def apply_pending_updates(self) -> None:
        """Bring the model up to date before an evaluation, for strategies like `dear`; on all workers."""
        self._loop.apply_pending_updates()

    def save_checkpoint(self, path: str | Path, state: dict[str, Any], *options: Any, **named: Any) -> None:
        self._loop.apply_pending_updates()
        super().save_checkpoint(path, state, *options, **named)
        self._loop.save(_beside(path))

    def load_checkpoint(self, path: str | Path, state: Any = None, *options: Any, **named: Any) -> Any:
        rest = super().load_checkpoint(path, state, *options, **named)
        if isinstance(state, Mapping) and self._loop.optimizer is not None:  # else it is a look at the file
            self._loop.leave()
            self._begin()
            self._loop.load(_beside(path))
        return rest


class _Accumulation:
    """What Fabric asks for `no_backward_sync`."""

    accumulating = False

    def no_backward_sync(self, module: nn.Module, enabled: bool) -> AbstractContextManager[None]:
        return self._without(enabled)

    @contextmanager
    def _without(self, enabled: bool) -> Iterator[None]:
        before, self.accumulating = self.accumulating, enabled
        try:
            yield
        finally:
            self.accumulating = before


def _beside(checkpoint: str | Path) -> Path:
    """Where the strategy's state stands for a checkpoint; links lead to the checkpoint itself."""
    if "://" in str(checkpoint):
        raise StrategyError(f"checkpoints of this strategy are folders on a file system, and {checkpoint} is not")
    return Path(str(Path(checkpoint).resolve()) + FOLDER)
