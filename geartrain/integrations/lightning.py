"""A strategy for Lightning's Trainer: `Trainer(strategy=GeartrainStrategy("diloco:period=50"))`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from lightning.fabric.utilities import seed
from lightning.pytorch.callbacks import BaseFinetuning, Checkpoint, EarlyStopping, Timer
from lightning.pytorch.trainer import call
from lightning.pytorch.utilities import rank_zero_only
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DistributedSampler

from geartrain.attach.alone import continue_alone, release_other_machines, say_why_alone
from geartrain.attach.data.sampler_probe import check_order_can_be_shared
from geartrain.attach.init import script_node
from geartrain.attach.job import AttachedJob
from geartrain.attach.pool_script import is_left_alone
from geartrain.attach.sharded_loader import LoadedStep
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import explain_missing_names, require_attributes, require_names
from geartrain.common.written_files import remove_written_files
from geartrain.core.strategy import Strategy
from geartrain.integrations.job_steps import JobSteps
from geartrain.integrations.lightning_batch_hooks import BatchHooks
from geartrain.integrations.lightning_counters import BatchCounters, StepsAsLoader
from geartrain.integrations.lightning_fabric import GeartrainFabricStrategy
from geartrain.integrations.lightning_logs import JobLogs
from geartrain.integrations.lightning_mps import MpsCapableStrategy
from geartrain.integrations.lightning_shared import BackwardSyncControl, StartMethod, strategy_state_folder
from geartrain.integrations.loop_adapter import (
    EMBEDDED_STATE_KEY,
    TrainingLoopAdapter,
    is_helper_node,
)
from geartrain.pool.environment import may_train_alone

__all__ = ["GeartrainFabricStrategy", "GeartrainStrategy"]

LEFT_JOB_CHECKPOINT = "left-job.ckpt"
"""The file in the trainer's `default_root_dir` that the main node saves when its job is interrupted."""

_PRIVATE_ATTRIBUTES = (
    "_checkpoint_connector._select_ckpt_path",
    "_checkpoint_connector.resume_start",
    "fit_loop._data_fetcher",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._build_kwargs",
    "fit_loop.epoch_loop._results",
    "fit_loop.epoch_loop.on_advance_end",
    "fit_loop.epoch_loop.automatic_optimization._make_zero_grad_fn",
)
"""What an elastic job uses of the `Trainer`. Setting one that a release lacks would have no effect."""


class GeartrainStrategy(MpsCapableStrategy):
    """A Lightning `DDPStrategy` that uses a geartrain strategy instead of DDP's all-reduce.

    Processes, devices, samplers and metrics work as with DDP, and the LightningModule needs no changes. Gradient
    accumulation, clipping, schedulers, callbacks and checkpoints are supported. If the strategy has state, it is saved
    in a folder `NAME.ckpt.geartrain` next to `NAME.ckpt`.

    With `GEARTRAIN_JOIN`, it is one node of an elastic job, and takes a share of each step's samples. The main node
    defines the global batch, including accumulation, and the length. It alone validates, logs, saves, resumes and stops
    early. The other nodes' batch sizes limit their micro-batches.

    Args:
        strategy: See `geartrain.attach`.
        skip_unused: Like DDP's `find_unused_parameters`; see `geartrain.attach`.
        local_data: In an elastic job, each node has its own dataset, and counts by its size.
        coupled_loss: The loss compares the samples of a batch, as with in-batch negatives, so nodes take whole batches.
            By default, the split test of an elastic job finds that out.
        process_group_backend, timeout, start_method: See Lightning's `DDPStrategy`.

    Raises:
        StrategyError: For a non-attachable strategy.

    Example:
        trainer = Trainer(accelerator="gpu", devices=8, strategy=GeartrainStrategy("diloco:period=50"))
    """

    def __init__(
        self,
        strategy: str | Strategy | None = None,
        *,
        skip_unused: bool = False,
        local_data: bool = False,
        coupled_loss: bool | None = None,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
    ) -> None:
        super().__init__(process_group_backend=process_group_backend, timeout=timeout, start_method=start_method)
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._sync_control = BackwardSyncControl()
        self._validation = ExitStack()
        self._local_data = local_data
        self._coupled_loss = coupled_loss
        self._restore = ExitStack()
        self._job_steps: JobSteps | None = None  # while it trains in an elastic job
        self._loaded_step: LoadedStep | None = None
        self._microbatch_index = 0
        self._logs: JobLogs | None = None
        self._counters: BatchCounters | None = None
        self._batch_hooks: BatchHooks | None = None
        self._accumulation = 1
        self._is_helper = False  # known once the processes have started
        self._embedded_state: dict[str, Any] | None = None  # of the loaded checkpoint

    @staticmethod
    def check_can_share(trainer: Any) -> None:
        """Raise `GeartrainError` if an elastic job cannot use this trainer, as far as that is known before `fit`."""
        require_attributes(trainer, _PRIVATE_ATTRIBUTES)
        require_names(seed.__name__, ["_collect_rng_states", "_set_rng_states"])
        if trainer.reload_dataloaders_every_n_epochs:
            raise StrategyError(
                "an elastic job divides one training loader, but this trainer reloads it.\n"
                "  leave out reload_dataloaders_every_n_epochs"
            )

    def configure_ddp(self) -> None:
        """Skip wrapping the model in DDP, because the geartrain strategy does all communication."""

    def on_train_start(self) -> None:
        """Attach the strategy, now that the weights and optimizer are initialized or restored."""
        super().on_train_start()
        if self._job_steps is None and self.world_size == 1 and is_left_alone():
            return
        trainer = self.lightning_module.trainer
        job = self._loop.attach_strategy(
            self.lightning_module,
            self.optimizers,
            num_microbatches=trainer.accumulate_grad_batches if self._job_steps is None else 1,
            last_backward=lambda: not self._sync_control.accumulating,
            schedulers=[config.scheduler for config in trainer.lr_scheduler_configs],
            max_grad_norm=trainer.gradient_clip_val or None,
        )
        total_steps = trainer.estimated_stepping_batches
        if self._job_steps is not None:
            self._connect(job, self._job_steps)
        elif isinstance(getattr(trainer.train_dataloader, "sampler", None), DistributedSampler):
            self._loop.use_shared_order()
        if trainer.ckpt_path is not None:
            self._loop.load_strategy_state(strategy_state_folder(trainer.ckpt_path), self._embedded_state)
        self._loop.set_progress(trainer.global_step // len(self.optimizers), total_steps)

    def block_backward_sync(self) -> AbstractContextManager[None]:
        """Mark the backward passes inside this block as gradient accumulation, so that they do not synchronize."""
        return self._sync_control.no_backward_sync(self.lightning_module, enabled=True)

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **options: Any
    ) -> Any:
        """Run the closure (forward and backward) before the optimizer step rather than inside it."""
        unread_losses = [closure()]
        if self.lightning_module.automatic_optimization:
            while (step := self._repeat_void_step()) is not None:
                self.backward(self._microbatch_loss(step.batches[0]), optimizer)
            self._log_step()
            if self._batch_hooks is not None:
                self._batch_hooks.run()

        def get_loss() -> Any:
            # The first call stands for the run above. A strategy may call again to recompute the gradients.
            if unread_losses:
                return unread_losses.pop()
            return closure()

        return super().optimizer_step(optimizer, get_loss, model, **options)

    # --- elastic jobs ---

    @explain_missing_names()
    def setup_environment(self) -> None:
        trainer = self.lightning_module.trainer
        random_states = seed._collect_rng_states(include_cuda=False)
        super().setup_environment()
        if self.world_size == 1 or script_node() is not None:
            # DDP resets the seed here, unlike a single device. That would change the order of the samples.
            seed._set_rng_states(random_states)
        if self.world_size == 1:  # nor does a single device replace the samplers
            self._set_while_training(trainer._accelerator_connector, "use_distributed_sampler", False)
            warnings.filterwarnings("ignore", "It is recommended to use .*sync_dist=True")
        if is_helper_node():
            self._leave_outputs_to_main_node()
        if trainer.state.fn == "fit" and script_node() is not None:
            self.check_can_share(trainer)
            self._set_while_training(trainer._accelerator_connector, "use_distributed_sampler", False)
            if self._is_helper:
                self._follow_main_node()
            self._accumulation = trainer.accumulate_grad_batches

    @property
    def is_global_zero(self) -> bool:
        """Whether this is the first process, and in an elastic job, that of the main node."""
        return super().is_global_zero and not self._is_helper

    def _leave_outputs_to_main_node(self) -> None:
        """This lasts beyond `fit`, so that a later `test` runs on the final model and writes nothing."""
        trainer = self.lightning_module.trainer
        self._is_helper = True
        rank_zero_only.rank = self.global_rank + 1  # loggers work only on rank 0
        trainer.callbacks = [
            each for each in trainer.callbacks if not isinstance(each, Checkpoint | EarlyStopping | Timer)
        ]
        trainer._checkpoint_connector._select_ckpt_path = _no_checkpoint

    def _follow_main_node(self) -> None:
        trainer = self.lightning_module.trainer
        node = script_node()
        assert node is not None, "the script has joined a job"
        settings = node.wait_for_job().settings
        for owner, name in self._length_settings():
            self._set_while_training(owner, name, settings.get(name, getattr(owner, name)))
        self._set_while_training(trainer, "limit_val_batches", 0)
        # `fit` has already selected its checkpoint, but the state comes from the main node.
        self._set_while_training(trainer._checkpoint_connector, "resume_start", _no_checkpoint)

    def _length_settings(self) -> list[tuple[object, str]]:
        trainer = self.lightning_module.trainer
        fit_loop = trainer.fit_loop
        of_trainer = [(trainer, "limit_train_batches"), (trainer, "accumulate_grad_batches")]
        return [(fit_loop, "max_epochs"), (fit_loop.epoch_loop, "max_steps"), *of_trainer]

    def _set_while_training(self, owner: object, name: str, value: Any) -> None:
        self._restore.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def process_dataloader(self, dataloader: object) -> object:
        """In an elastic job, replace the training loader by the job's steps."""
        trainer = self.lightning_module.trainer
        if not trainer.training or script_node() is None:
            return dataloader
        try:
            return self._replace_loader(dataloader)
        except Exception as error:
            if self.world_size > 1:
                raise
            continue_alone(error)
        self._use_own_loader()
        return dataloader

    def _use_own_loader(self) -> None:
        if self._job_steps is not None:
            self._job_steps.pass_through()
        self._restore.close()
        self._set_while_training(self.lightning_module.trainer._accelerator_connector, "use_distributed_sampler", False)

    def _replace_loader(self, dataloader: object) -> StepsAsLoader:
        if self._job_steps is not None:
            raise StrategyError(
                "an elastic job divides one training loader, but this trainer has several.\n  combine the datasets"
            )
        job_steps = JobSteps(
            dataloader,
            self._accumulation if self.lightning_module.automatic_optimization else None,
            on_step=self._begin_loaded_step,
            local_data=self._local_data,
            coupled_loss=self._coupled_loss,
            counts_batches=True,
        )
        if self.world_size == 1 and not self._local_data:
            check_order_can_be_shared(job_steps.source, self.lightning_module)
        self._set_while_training(self, "_job_steps", job_steps)
        self._set_while_training(self, "_loaded_step", None)
        return StepsAsLoader(
            job_steps,
            dataloader,
            self._accumulation,
            before_epoch=self._end_job_if_accumulation_changed,
            before_step=lambda: self._counters is None or self._counters.validate_before_step(),
        )

    def _end_job_if_accumulation_changed(self) -> None:
        """A job keeps its batch size. Weight averaging also changes the count, for its pass that updates batch norm."""
        job = self._loop.job
        if job is None or not self._has_accumulation_changed:
            return
        error = StrategyError("a callback has changed accumulate_grad_batches, and a job's batch size is fixed")
        if self.world_size > 1 or not may_train_alone():
            raise error
        say_why_alone(error, job.step)
        self._finish()
        release_other_machines()
        self._use_own_loader()

    @property
    def _has_accumulation_changed(self) -> bool:
        return not self._is_helper and self.lightning_module.trainer.accumulate_grad_batches != self._accumulation

    def _connect(self, job: AttachedJob, job_steps: JobSteps) -> None:
        fit_loop = self.lightning_module.trainer.fit_loop
        epoch_loop = fit_loop.epoch_loop
        trainer = self.lightning_module.trainer
        counters = BatchCounters(trainer, job_steps, self._accumulation)
        self._set_while_training(self, "_counters", counters)
        # Lightning clears the gradients only for the first batch of a step.
        optimization = epoch_loop.automatic_optimization
        make = optimization._make_zero_grad_fn
        self._set_while_training(optimization, "_make_zero_grad_fn", lambda _, each: make(counters.first, each))
        job_steps.connect(job, on_job_end=self._stop)
        # A node that joins gets `global_step` from these.
        job.register(state=[optimization.optim_progress, epoch_loop.manual_optimization.optim_step_progress])
        if hasattr(fit_loop._data_fetcher, "prefetch_batches"):  # the next share is not known before this step ends
            self._set_while_training(fit_loop._data_fetcher, "prefetch_batches", 0)
        iter(fit_loop._data_fetcher)
        if self._accumulation > 1:
            self._set_while_training(self, "_batch_hooks", BatchHooks(trainer, call, self._accumulation))
        if job.elastic is None:  # the main node trains alone
            return
        for owner, name in self._length_settings():
            job.elastic.share_setting(name, getattr(owner, name))
        if counters.evaluation is not None:
            job.elastic.set_evaluation(counters.evaluation)
        assert job.ctx.elastic is not None, "the job has other nodes"
        logs = JobLogs(
            job.elastic.metrics,
            job.ctx.elastic,
            epoch_loop._results,
            self.lightning_module,
            job.elastic.verifier,
            is_first_worker=job.ctx.rank == 0,
        )
        self._set_while_training(self, "_logs", logs)
        if self._is_helper:  # it has no validation loss, and gets the learning rate from the main node
            configs = [config for config in trainer.lr_scheduler_configs if not config.reduce_on_plateau]
            self._set_while_training(self, "lr_scheduler_configs", configs)
            # It also gets the trained parameters from there. These callbacks fail if they have missed an epoch.
            callbacks = [each for each in trainer.callbacks if not isinstance(each, BaseFinetuning)]
            self._set_while_training(trainer, "callbacks", callbacks)

    def _stop(self) -> None:
        trainer = self.lightning_module.trainer
        trainer.should_stop = True
        self._set_while_training(trainer.fit_loop, "min_epochs", 0)
        self._set_while_training(trainer.fit_loop.epoch_loop, "min_steps", None)

    def _begin_loaded_step(self, step: LoadedStep) -> Any:
        """Move Lightning's counters to the job's position, and return the first micro-batch."""
        assert self._loop.job is not None and self._counters is not None, "the steps come from the job"
        if self._has_accumulation_changed:
            raise StrategyError("accumulate_grad_batches has changed within an epoch.\n  change it between epochs")
        self._loaded_step = step
        self._microbatch_index = 0
        for owner, name in self._length_settings():  # a restarted main node may train for longer
            setattr(owner, name, self._loop.job.driver.provider.follow_setting(name, getattr(owner, name)))
        self._counters.begin_step(step, self._loop.job.step)
        if self._batch_hooks is not None:
            self._batch_hooks.begin_step(self._counters.first)
        return step.batches[0]

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        super().on_train_batch_start(batch, batch_idx)
        if self._loaded_step is not None and self._loaded_step.ends_epoch:
            self.lightning_module.trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        validates = self._counters is not None and bool(self._counters.validations_within_next_step())
        self._loop.on_batch(is_last=validates or _pauses_after(self.lightning_module.trainer, batch_idx))

    def training_step(self, *args: Any, **options: Any) -> Any:
        """Run the module's `training_step`. In an elastic job, what it logs is combined over the whole batch."""
        output = self._logged_training_step(*args, **options)
        if (
            self._batch_hooks is not None
            and self._loop.job is not None
            and not self._loop.job.driver.dispatcher.shield.is_void
        ):
            self._batch_hooks.note(args[0], output)
        return output

    def _logged_training_step(self, *args: Any, **options: Any) -> Any:
        step = self._loaded_step
        self._drop_logs_if_alone()
        is_extra = self._loop.job is not None and self._loop.job.driver.dispatcher.shield.is_extra
        output = None  # if memory runs out
        if is_extra:
            with ExitStack() as stack:
                if self._microbatch_index == 0:
                    stack.enter_context(self._loop.around_passes())
                if self._logs is not None:
                    stack.enter_context(self._logs.testing())
                output = self._module_training_step(*args, **options)
            return output
        if self._logs is None or step is None:
            return self._module_training_step(*args, **options)
        collecting = self._logs.collecting(
            step, self._microbatch_index, ends_epoch=_ends_epoch(self.lightning_module.trainer)
        )
        if self._microbatch_index > 0:  # within `backward`
            with collecting:
                return self._module_training_step(*args, **options)
        self._make_up_lost_shares(step)
        with self._loop.around_passes(), collecting:
            output = self._module_training_step(*args, **options)
            if self._logs is not None:
                self._logs.send(output)
        if (whole := self._repeat_void_step()) is not None:
            return self._run_training_step(whole.batches[0])
        if not self.lightning_module.automatic_optimization:
            self._log_step()
        return output

    def _module_training_step(self, *args: Any, **options: Any) -> Any:
        """Lightning has given it the index of the step's last batch, if it takes one."""
        if self._counters is not None and self._loaded_step is not None and len(args) > 1:
            args = (args[0], self._counters.index_of(self._loaded_step, self._microbatch_index), *args[2:])
        return super().training_step(*args, **options)

    def _make_up_lost_shares(self, step: LoadedStep) -> None:
        assert self._job_steps is not None, "they have given the step"
        for lost in self._job_steps.lost_shares():
            self._loaded_step = lost
            loss = self._microbatch_loss(lost.batches[0])
            if self.lightning_module.automatic_optimization and loss is not None:
                self.backward(loss, self.optimizers[0])
            self._loaded_step = step
            self._microbatch_index = 0

    def _repeat_void_step(self) -> LoadedStep | None:
        step = None if self._job_steps is None else self._job_steps.repeat_void_step()
        if step is not None:
            self._loaded_step = step
            self._microbatch_index = 0
        return step

    def _drop_logs_if_alone(self) -> None:
        if self._loop.job is not None and self._loop.job.elastic is None:
            self._logs = None

    def _log_step(self) -> None:
        if self._logs is not None and self._loaded_step is not None:
            self._logs.log_step(self._loaded_step.num_job_samples)

    def backward(self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **options: Any) -> Any:
        """Run backward. In an elastic job, then run forward and backward for the step's other micro-batches."""
        job = self._loop.job
        step = self._loaded_step
        if self._logs is not None:  # with manual optimization, the round follows within `training_step`
            self._logs.send(closure_loss)
            self._logs.states.send()
        if job is None or step is None or not self.lightning_module.automatic_optimization:
            return super().backward(closure_loss, optimizer, *args, **options)
        with self._loop.around_passes():
            self._run_microbatches(job, step, closure_loss, optimizer, *args, **options)
        return closure_loss

    def _run_microbatches(
        self, job: AttachedJob, step: LoadedStep, first_loss: Tensor, *args: Any, **options: Any
    ) -> None:
        mean_loss: Any = 0
        for index, batch in enumerate(step.batches):
            self._microbatch_index = index
            loss = first_loss if index == 0 else self._microbatch_loss(batch)
            loss = loss * (self._accumulation * step.factors[index]) / len(step.batches)
            mean_loss = mean_loss + loss.detach()
            is_last = index == len(step.batches) - 1
            if is_last:
                job.observe(mean_loss)
            with self._sync_control.no_backward_sync(self.lightning_module, enabled=not is_last):
                # Lightning divides by the full accumulation, even in the shorter last step of an epoch.
                super().backward(loss * step.accumulated_fraction, *args, **options)

    def _microbatch_loss(self, batch: Any) -> Any:
        """Return it as Lightning passes it to `backward`."""
        output = self._run_training_step(batch)
        loss = output["loss"] if isinstance(output, Mapping) else output
        return None if loss is None else loss / self._accumulation

    def _run_training_step(self, batch: Any) -> Any:
        module = self.lightning_module
        trainer = module.trainer
        batch = self.precision_plugin.convert_input(batch)
        batch = self.batch_to_device(module._on_before_batch_transfer(batch))
        arguments = trainer.fit_loop.epoch_loop._build_kwargs({}, batch, trainer.fit_loop.batch_idx)
        return call._call_strategy_hook(trainer, "training_step", *arguments.values())

    def on_exception(self, exception: BaseException) -> None:
        super().on_exception(exception)
        job = self._loop.job
        if job is not None and job.ctx.elastic is not None and self.lightning_module.trainer.received_sigterm:
            # Lightning stops between two steps, before the node has seen the request to leave.
            job.driver.begin_step()
            self._finish()
        else:
            self._loop.save_after_error(self._save_left_job)

    def _save_left_job(self) -> None:
        trainer = self.lightning_module.trainer
        trainer.save_checkpoint(Path(trainer.default_root_dir, LEFT_JOB_CHECKPOINT))

    def _finish(self) -> None:
        """Detach the strategy. A main node that has left its job, or does so in the last rounds, saves a checkpoint."""
        job = self._loop.job
        if job is not None and job.elastic is not None:
            job.elastic.save_after_leaving(self._save_left_job)
        self._loop.detach_strategy()

    # --- validation and checkpoints ---

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._validation.enter_context(self._loop.use_synchronized_model())

    def on_validation_end(self) -> None:
        super().on_validation_end()
        self._validation.close()

    def on_train_end(self) -> None:
        super().on_train_end()
        self._finish()

    def teardown(self) -> None:
        """Detach the strategy. Lightning also calls this after errors."""
        self._validation.close()
        self._loop.abort()
        self._restore.close()
        super().teardown()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the weights to checkpoint: those used for validation, averaged over workers if replicas differ."""
        with self._loop.use_synchronized_model():
            state: dict[str, Any] = super().lightning_module_state_dict()
            if self._loop.job is not None and self.is_global_zero:  # the block ends before the state is written
                for key, value in state.items():
                    if isinstance(value, Tensor):
                        state[key] = value.to("cpu", copy=True)
        return state

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        if self._is_helper:
            return
        if "optimizer_states" not in checkpoint:  # it has only the weights
            super().save_checkpoint(checkpoint, filepath, storage_options)
            return
        if (embedded := self._loop.embedded_state()) is not None:
            super().save_checkpoint({**checkpoint, EMBEDDED_STATE_KEY: embedded}, filepath, storage_options)
        else:
            super().save_checkpoint(checkpoint, filepath, storage_options)
            self._loop.save_strategy_state(strategy_state_folder(filepath))
        self._loop.note_checkpoint()

    def load_checkpoint(self, *args: Any, **options: Any) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(*args, **options)
        self._embedded_state = checkpoint.get(EMBEDDED_STATE_KEY)
        return checkpoint

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        if self.local_rank == 0 and not self._is_helper:
            folder = strategy_state_folder(filepath)
            with suppress(OSError):  # nodes that share a file system delete the same folder
                remove_written_files(folder.parent, folder.name)


def _no_checkpoint(*args: Any, **options: Any) -> None:
    """Stands in for the methods with which Lightning finds and reads a checkpoint."""


def _ends_epoch(trainer: Any) -> bool:
    """Return whether the running step is known to be the last of its epoch or of the training."""
    is_last_step = trainer.global_step + 1 == trainer.max_steps
    return bool(trainer.is_last_batch or is_last_step or trainer.fit_loop.batch_idx + 1 == trainer.num_training_batches)


def _pauses_after(trainer: Any, batch_index: int) -> bool:
    """Return whether the end of the epoch, or a validation within it, is known to follow this batch."""
    num_batches = batch_index + 1
    if trainer.is_last_batch or num_batches == trainer.num_training_batches:
        return True
    if not trainer.enable_validation or not isinstance(trainer.val_check_batch, int):
        return False
    if trainer.check_val_every_n_epoch is None:  # the interval then runs across epochs
        num_batches = trainer.fit_loop.epoch_loop.total_batch_idx + 1
    return num_batches % trainer.val_check_batch == 0
