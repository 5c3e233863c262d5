"""A strategy for Lightning: `Trainer(strategy=GeartrainStrategy("diloco:period=50"))`, and the same for Fabric."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.written_files import remove_written_files
from geartrain.integrations.loop_adapter import STATE_FOLDER_SUFFIX, TrainingLoopAdapter
from geartrain.runtime.init import script_node
from geartrain.training.core.strategy import Strategy

StartMethod = Literal["popen", "spawn", "fork", "forkserver"]

LEFT_JOB_CHECKPOINT = "left-job.ckpt"
"""The file in the trainer's `default_root_dir` that a node saves when it has lost its job."""


class GeartrainStrategy(DDPStrategy):
    """A Lightning `DDPStrategy` that uses a geartrain strategy instead of DDP's all-reduce.

    Processes, devices, samplers and metrics work as with DDP, and the LightningModule needs no changes. Gradient
    accumulation, clipping, schedulers, callbacks and checkpoints are supported. If the strategy has state, it is saved
    in a folder `NAME.ckpt.geartrain` next to `NAME.ckpt`. After `geartrain.init(join=...)`, it trains as one node
    of that job.

    Args:
        strategy: An attachable `Strategy`, or its string form.
        skip_unused: Like DDP's `find_unused_parameters`; see `geartrain.attach`.
        process_group_backend, timeout, start_method: See Lightning's `DDPStrategy`.

    Raises:
        StrategyError: For a non-attachable strategy or multiple optimizers.

    Example:
        trainer = Trainer(accelerator="gpu", devices=8, strategy=GeartrainStrategy("diloco:period=50"))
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
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._sync_control = _BackwardSyncControl()
        self._validation = ExitStack()

    def configure_ddp(self) -> None:
        """Skip wrapping the model in DDP, because the geartrain strategy does all communication."""

    def on_train_start(self) -> None:
        """Attach the strategy, now that the weights and optimizer are initialized or restored."""
        super().on_train_start()
        trainer = self.lightning_module.trainer
        self._loop.attach_strategy(
            self.lightning_module,
            self.optimizers,
            num_microbatches=trainer.accumulate_grad_batches,
            last_backward=lambda: not self._sync_control.accumulating,
        )
        if trainer.ckpt_path is not None:
            self._loop.load_strategy_state(_strategy_state_folder(trainer.ckpt_path))
        schedules = trainer.lr_scheduler_configs
        if script_node() is not None and any(schedule.interval != "step" for schedule in schedules):
            raise StrategyError(
                "in an elastic job, nodes end their epochs at different steps, so per-epoch schedules would diverge\n"
                '  give the scheduler "interval": "step"'
            )
        schedulers = [schedule.scheduler for schedule in schedules]
        self._loop.share_progress(trainer.global_step, schedulers, trainer.estimated_stepping_batches)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return _with_seed_of_node(super().distributed_sampler_kwargs)

    def block_backward_sync(self) -> AbstractContextManager[None]:
        """Mark the backward passes inside this block as gradient accumulation, so that they do not synchronize."""
        return self._sync_control.no_backward_sync(self.lightning_module, enabled=True)

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **options: Any
    ) -> Any:
        """Run the closure (forward and backward) before the optimizer step rather than inside it."""
        unread_losses = [closure()]

        def get_loss() -> Any:
            # The first call stands for the run above. A strategy may call again to recompute the gradients.
            if unread_losses:
                return unread_losses.pop()
            return closure()

        result = super().optimizer_step(self._loop.optimizer or optimizer, get_loss, model, **options)
        self._follow_job()
        return result

    def _follow_job(self) -> None:
        """Move a trainer that has joined a job on to its step, and stop it when the job has ended."""
        node = script_node()
        if node is None or self._loop.optimizer is None:
            return
        trainer = self.lightning_module.trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        if self.lightning_module.automatic_optimization:
            progress = epoch_loop.automatic_optimization.optim_progress.optimizer.step
        else:
            progress = epoch_loop.manual_optimization.optim_step_progress
        progress.total.completed = self._loop.step - 1  # Lightning has yet to count this one
        if node.final_step is not None or 0 < trainer.estimated_stepping_batches <= self._loop.step:
            trainer.should_stop = True

    def on_exception(self, exception: BaseException) -> None:
        """Save a checkpoint if this node has left its job, because the job is lost or after SIGTERM."""
        super().on_exception(exception)
        node = script_node()
        if node is not None and node.has_left and self._loop.optimizer is not None:
            trainer = self.lightning_module.trainer
            trainer.save_checkpoint(Path(trainer.default_root_dir, LEFT_JOB_CHECKPOINT))

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._validation.enter_context(self._loop.use_synchronized_model())

    def on_validation_end(self) -> None:
        super().on_validation_end()
        self._validation.close()

    def on_train_end(self) -> None:
        super().on_train_end()
        self._loop.detach_strategy()

    def teardown(self) -> None:
        """Detach the strategy. Lightning also calls this after errors."""
        self._validation.close()
        self._loop.abort()
        super().teardown()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the weights to checkpoint: those used for validation, averaged over workers if replicas differ."""
        with self._loop.use_synchronized_model():
            state: dict[str, Any] = super().lightning_module_state_dict()
            if self._loop.optimizer is not None and self.is_global_zero:  # the block ends before the state is written
                for key, value in state.items():
                    if isinstance(value, Tensor):
                        state[key] = value.to("cpu", copy=True)
        return state

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if "optimizer_states" in checkpoint:  # skip weights-only checkpoints
            self._loop.save_strategy_state(_strategy_state_folder(filepath))

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        if self.local_rank == 0:
            folder = _strategy_state_folder(filepath)
            with suppress(OSError):  # nodes that share a file system delete the same folder
                remove_written_files(folder.parent, folder.name)


class GeartrainFabricStrategy(FabricDDPStrategy):
    """The Lightning Fabric counterpart of `GeartrainStrategy`. Call `finish()` after training.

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
        strategy: str | Strategy,
        *,
        skip_unused: bool = False,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
    ) -> None:
        super().__init__(process_group_backend=process_group_backend, timeout=timeout, start_method=start_method)
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._backward_sync_control = _BackwardSyncControl()
        self._modules: list[nn.Module] = []
        self._optimizers: list[Optimizer] = []

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return _with_seed_of_node(super().distributed_sampler_kwargs)

    def setup_module(self, module: nn.Module) -> nn.Module:
        """Return the module without a DDP wrapper, because the geartrain strategy does all communication."""
        self._modules.append(module)
        return module

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Attach the strategy to the optimizer and the module that has its parameters."""
        self._optimizers.append(optimizer)
        first_param = optimizer.param_groups[0]["params"][0]
        for module in self._modules:
            if any(first_param is parameter for parameter in module.parameters()):
                self._model = module
                self._attach_strategy()
                return optimizer
        raise StrategyError("set up the model before its optimizer: fabric.setup(model, optimizer)")

    def _attach_strategy(self) -> None:
        self._loop.attach_strategy(
            self._model,
            self._optimizers,
            num_microbatches=1,
            last_backward=lambda: not self._backward_sync_control.accumulating,
        )

    def optimizer_step(self, optimizer: Optimizer, **options: Any) -> Any:
        return super().optimizer_step(self._loop.optimizer or optimizer, **options)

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
            self._loop.save_strategy_state(_strategy_state_folder(path))

    def load_checkpoint(self, path: str | Path, state: Any = None, *options: Any, **named: Any) -> Any:
        remainder = super().load_checkpoint(path, state, *options, **named)
        if isinstance(state, Mapping) and self._loop.optimizer is not None:  # otherwise nothing is restored
            self._loop.abort()
            self._attach_strategy()
            self._loop.load_strategy_state(_strategy_state_folder(path))
        return remainder


class _BackwardSyncControl:
    """Implements Fabric's `no_backward_sync` by tracking whether gradients are being accumulated."""

    accumulating = False

    @contextmanager
    def no_backward_sync(self, module: nn.Module, enabled: bool) -> Iterator[None]:
        previous = self.accumulating
        self.accumulating = enabled
        try:
            yield
        finally:
            self.accumulating = previous


def _with_seed_of_node(sampler_options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a `DistributedSampler`, such that the nodes of an elastic job read different samples."""
    node = script_node()
    return sampler_options if node is None else {**sampler_options, "seed": node.seed}


def _strategy_state_folder(checkpoint: str | Path) -> Path:
    """Return the folder for the strategy state of a checkpoint, resolving symbolic links."""
    if "://" in str(checkpoint):
        raise StrategyError(f"checkpoints of this strategy are folders on a file system, and {checkpoint} is not")
    return Path(str(Path(checkpoint).resolve()) + STATE_FOLDER_SUFFIX)
