"""A strategy for the Hugging Face Trainer: `GeartrainTrainer(strategy="diloco:period=50", ...)`."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback

from geartrain.attach.alone import continue_alone
from geartrain.attach.data.sampler_probe import check_order_can_be_shared
from geartrain.attach.elastic.main_script import LoopEvaluation
from geartrain.attach.init import script_node
from geartrain.attach.job import AttachedJob
from geartrain.attach.sharded_loader import LoadedStep
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import explain_missing_names, require_names
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer
from geartrain.core.strategy import Strategy
from geartrain.integrations.job_steps import JobSteps
from geartrain.integrations.loop_adapter import (
    EMBEDDED_STATE_KEY,
    STATE_FOLDER_SUFFIX,
    TrainingLoopAdapter,
    is_helper_node,
)
from geartrain.integrations.trainer_arguments import TrainerArguments
from geartrain.integrations.trainer_items import WatchedItems
from geartrain.integrations.trainer_logs import TrainerLogs

_SCHEDULE_ARGUMENTS = ("num_train_epochs", "learning_rate", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps")
"""The `TrainingArguments` that other nodes take from the main node, besides the batch size and `max_steps`."""

_OVERRIDDEN_METHODS = (
    "get_batch_samples",
    "get_train_dataloader",
    "get_total_train_batch_size",
    "set_initial_training_values",
    "training_step",
    "evaluation_loop",
    "_wrap_model",
    "_maybe_log_save_evaluate",
    "_inner_training_loop",
    "_save_checkpoint",
    "_save_optimizer_and_scheduler",
    "_load_optimizer_and_scheduler",
    "_load_best_model",
)
"""A release without one of them would never call ours, and so train or save something else."""


def check_release() -> None:
    """Raise `UnsupportedReleaseError` if Transformers lacks a method that we override."""
    require_names("transformers.trainer:Trainer", _OVERRIDDEN_METHODS)


class GeartrainTrainer(Trainer):
    """A Hugging Face `Trainer` that uses a geartrain strategy instead of DDP's all-reduce.

    This is a subclass because the Trainer wraps the model in DDP before any callback runs. To combine it with another
    Trainer subclass, list it first among the bases. If the strategy has state, checkpoints contain a `.geartrain`
    folder.

    With `GEARTRAIN_JOIN`, it is one node of an elastic job, and takes a share of each step's samples. The main node
    defines the global batch, including accumulation, and the length and schedule. It alone evaluates, logs, saves,
    resumes and stops early. The other nodes' batch sizes limit their micro-batches.

    Args:
        strategy: See `geartrain.attach`. Other arguments are passed to `Trainer`.
        skip_unused: Like `ddp_find_unused_parameters`; see `geartrain.attach`.
        local_data: In an elastic job, each node has its own dataset, and counts by its size. Requires `max_steps`.
        coupled_loss: The loss compares the samples of a batch, as with in-batch negatives, so nodes take whole batches.
            The default is True for sentence-transformers. Otherwise, the split test of an elastic job finds that out.

    Raises:
        StrategyError: For a non-attachable strategy, FSDP, DeepSpeed or `auto_find_batch_size`.

    Example:
        trainer = GeartrainTrainer(strategy="diloco:period=50", model=model, args=args, train_dataset=rows)

        class Translation(GeartrainTrainer, Seq2SeqTrainer):
            pass
    """

    def __init__(
        self,
        *args: Any,
        strategy: str | Strategy | None = None,
        skip_unused: bool = False,
        local_data: bool = False,
        coupled_loss: bool | None = None,
        **options: Any,
    ) -> None:
        self.set_up_strategy(strategy, skip_unused=skip_unused, local_data=local_data, coupled_loss=coupled_loss)
        super().__init__(*args, **options)
        self._check_features()

    def set_up_strategy(
        self,
        strategy: str | Strategy | None = None,
        *,
        skip_unused: bool = False,
        local_data: bool = False,
        coupled_loss: bool | None = None,
    ) -> None:
        """The part of `__init__` that precedes the Trainer's. `geartrain run` calls it for an unchanged script."""
        libraries = {base.__module__.partition(".")[0] for base in type(self).__mro__}
        if coupled_loss is None and "sentence_transformers" in libraries:
            coupled_loss = True
        self._local_data = local_data
        self._coupled_loss = coupled_loss
        self._job_steps: JobSteps | None = None  # while it trains in an elastic job
        self._arguments: TrainerArguments | None = None  # likewise
        self._loaded_step: LoadedStep | None = None
        self._helper: _HelperCallback | None = None
        self._job_losses: Sequence[float] | None = None  # while it trains in an elastic job
        self._num_logged_losses = 0
        self._logs: TrainerLogs | None = None  # while other nodes may help
        self._note_microbatch: Callable[[], None] = lambda: None
        self._earlier_loss: Any = 0  # of this step's micro-batches
        self._loss_factor = 1.0
        self._uses_items: bool | None = None  # whether the loss reads `num_items_in_batch`, once that has mattered
        self._weigh_batches: Callable[[], None] = lambda: None
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._checkpoint: str | None = None
        self._embedded_state: dict[str, Any] | None = None  # of that checkpoint

    def _check_features(self) -> None:
        conflicting_features = {
            "FSDP": self.is_fsdp_enabled,
            "DeepSpeed": self.is_deepspeed_enabled,
            "auto_find_batch_size": self.args.auto_find_batch_size,
        }
        for name, enabled in conflicting_features.items():
            if enabled:
                raise StrategyError(
                    f"{name} and {self._loop.strategy.name} cannot train together.\n"
                    f"  leave {name} out of the TrainingArguments"
                )

    def check_can_share(self) -> None:
        """Raise `StrategyError` if an elastic job cannot divide this kind of training."""
        self._check_features()
        if hasattr(self.args, "steps_per_generation"):
            raise StrategyError(
                f"{type(self).__name__} keeps generated samples across steps, so an elastic job cannot divide its "
                "batches.\n  train it on a fixed cluster with torchrun"
            )
        if (count := self.args.n_gpu) > 1:  # it then counts labels and scales its loss for `DataParallel`
            raise StrategyError(
                f"the Trainer divides each batch between {count} GPUs in one process.\n"
                f"  use `geartrain run --workers {count}`, which keeps the batch, or give the script only one GPU"
            )

    @explain_missing_names()
    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **options: Any) -> Any:
        """Run `Trainer.train`. Afterwards all workers have the same model."""
        check_release()
        self._check_features()
        self._checkpoint = None
        if is_helper_node():  # it gets the state from the main node
            resume_from_checkpoint = None
        with ExitStack() as self._restore:
            self._restore.callback(self._loop.abort)
            try:
                output = super().train(resume_from_checkpoint, *args, **options)
            except BaseException:
                # Between the update and the end of a step, the scheduler and the counters are behind.
                if self._loop.job is not None and self._loop.job.step == self.state.global_step:
                    self._loop.save_after_error(lambda: self._save_checkpoint(self.model, None))
                raise
            if self._job_losses:
                output = output._replace(training_loss=output.metrics["train_loss"])
            return output

    def _inner_training_loop(self, *args: Any, **options: Any) -> Any:
        """End the job within `Trainer.train`. Once that returns, a pool stops the script on the other machines."""
        output = super()._inner_training_loop(*args, **options)
        self._loop.detach_strategy()
        return output

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> Any:
        """Return the batches of a step. The first call attaches the strategy, after any checkpoint has been loaded."""
        if self._arguments is not None:
            self._arguments.show_accumulation()
        job = self._loop.job or self._attach_strategy()
        if self._arguments is None:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        step = next(epoch_iterator if self._helper is None else self._helper.open_epoch(epoch_iterator), None)
        self._loaded_step = step
        self._move_to_step(job.step)
        if step is None:
            self.control.should_epoch_stop = True
            if job.driver.progress.has_ended:
                self.control.should_training_stop = True
                self.control.should_save = job.ctx.elastic is not None and job.ctx.elastic.has_left
            return [], None
        num_items = self._count_items(step, device)
        self._arguments.hide_accumulation()  # until `_StepCallback`
        return step.batches[:1], num_items  # `training_step` runs the others too

    def _count_items(self, step: LoadedStep, device: Any) -> Any:
        counted = [batch for batch, factor in zip(step.batches, step.factors, strict=True) if factor > 0]
        return super().get_batch_samples(iter(counted), len(counted), device)[1]

    def training_step(self, model: nn.Module, inputs: Any, num_items_in_batch: Any = None) -> Any:
        """Run forward and backward. In an elastic job, do so for all of this worker's micro-batches of the step."""
        self._loop.on_batch(is_last=self.accelerator.gradient_state.end_of_dataloader)
        job = self._loop.job
        step = self._loaded_step
        if job is None or step is None or self._job_steps is None:
            return super().training_step(model, inputs, num_items_in_batch)
        self.current_flos -= float(self.floating_point_ops(inputs))  # the Trainer adds those of this batch
        while True:
            for lost in self._job_steps.lost_shares():
                self._run_microbatches(model, job, lost, self._count_items(lost, self.args.device))
            loss = torch.zeros((), device=self.args.device)  # if memory runs out
            with self._loop.around_passes():
                loss = self._run_microbatches(model, job, step, num_items_in_batch)
            if (repeated := self._job_steps.repeat_void_step()) is None:
                break
            step = self._loaded_step = repeated
            num_items_in_batch = self._count_items(step, self.args.device)
        if self._logs is not None:
            self._logs.log_step(step.num_job_batches)
        if job.elastic is None:  # the Trainer's own mean is the right one from now on
            self._job_losses = None
        return loss

    def _run_microbatches(self, model: nn.Module, job: AttachedJob, step: LoadedStep, num_items_in_batch: Any) -> Any:
        # The script may divide its loss by this count, or by any other. So it is the main node's, on every node.
        count = math.ceil(self._num_main_batches(job, step))
        self.current_gradient_accumulation_steps = count
        factors = [factor * count / len(step.batches) for factor in step.factors]
        num_items = [num_items_in_batch] * len(factors)
        self._weigh_batches = lambda: None
        if num_items_in_batch is not None and getattr(self, "loss_is_scaled_for_ga", None) is not False:
            job.set_loss_denominator(float(num_items_in_batch))
            if num_items_in_batch == 0:
                num_items_in_batch = num_items_in_batch + 1
            # A model may divide its loss by the items, or ignore them and return a mean, or do each for some terms.
            # The Trainer adds up such means. The factors restore that sum, and cancel where the items are used.
            factors = self._factors_of_means(job, step)
            num_items = [_scale_items(num_items_in_batch, factor) for factor in factors]
            if step.is_whole and not job.driver.dispatcher.shield.is_void:
                num_items[0] = self._watch_items(job, step, num_items[0])
        self._earlier_loss = 0
        for index, batch in enumerate(step.batches):
            self.accelerator.sync_gradients = index == len(step.batches) - 1
            job.driver.dispatcher.backward.scale_gradients(factors[index])
            self._loss_factor = factors[index]
            with self._collecting_logs(job, step, index):
                loss: Tensor = super().training_step(model, batch, num_items[index])
            self._earlier_loss = self._earlier_loss + factors[index] * loss
        return self._earlier_loss

    def _watch_items(self, job: AttachedJob, step: LoadedStep, num_items: Any) -> Any:
        """If the loss ignores the items, whole batches count alike. The first forward pass shows that in time."""
        fraction = sum(microbatch.weight for microbatch in step.microbatches)
        if (
            self._uses_items is None
            and fraction > 0
            and not math.isclose(fraction, 1)
            and isinstance(num_items, Tensor)
        ):
            num_items = WatchedItems.of(num_items)

        def weigh() -> None:
            if isinstance(num_items, WatchedItems):
                self._uses_items = num_items.is_read
            if self._uses_items is False:
                job.driver.dispatcher.assign_weight(fraction)

        self._weigh_batches = weigh
        return num_items

    def _num_main_batches(self, job: AttachedJob, step: LoadedStep) -> float:
        """Return how many batches each of the main node's workers would compute in this step without the job."""
        loader_batch = job.driver.progress.plan.loader_batch
        num_main_workers = job.ctx.num_workers  # if it continues alone
        if job.ctx.elastic is not None and (record := job.ctx.elastic.record) is not None:
            loader_batch = record.spec.loader_batch
            num_main_workers = len(record.main.shards)
        return max(1, math.ceil(step.num_job_samples / (loader_batch or step.num_job_samples or 1))) / num_main_workers

    def _factors_of_means(self, job: AttachedJob, step: LoadedStep) -> list[float]:
        """Return what each micro-batch's mean loss counts, if the main node's Trainer adds up one for each batch."""
        num_means = self._num_main_batches(job, step)
        # The exchange weights this worker by its items. It cannot know the others', and assumes as many per sample.
        own_fraction = max(1, sum(microbatch.num_counted for microbatch in step.microbatches)) / step.num_job_samples
        if step.is_whole and not self._local_data:  # an epoch's last batch may be smaller, and counts as much
            own_fraction = sum(microbatch.weight for microbatch in step.microbatches) or own_fraction
        return [num_means * microbatch.weight / own_fraction for microbatch in step.microbatches]

    @contextmanager
    def _collecting_logs(self, job: AttachedJob, step: LoadedStep, index: int) -> Iterator[None]:
        batch = step.batches[index]
        if self._logs is not None and job.elastic is not None and not job.driver.dispatcher.shield.is_extra:
            self._note_microbatch = partial(self._logs.add_microbatch, step, index)
            with self._logs.collecting():
                yield
            return
        self._note_microbatch = lambda: None  # the main node trains alone, or another one runs a test
        yield
        self.current_flos += float(self.floating_point_ops(batch))
        if hasattr(Trainer, "_track_num_input_tokens"):
            super()._track_num_input_tokens(batch)

    def _attach_strategy(self) -> AttachedJob:
        job = self._loop.attach_strategy(
            self.model,
            [self.optimizer.optimizer],
            num_microbatches=self.args.gradient_accumulation_steps if self._job_steps is None else 1,
            last_backward=lambda: self.accelerator.sync_gradients,
            schedulers=[self.lr_scheduler],
            max_grad_norm=self.args.max_grad_norm or None,
        )
        job.driver.dispatcher.scaling.add_wrappers([self.optimizer])
        if isinstance(self.train_dataset, Sized) and not isinstance(self.train_dataset, IterableDataset):
            self._loop.use_shared_order()
        if self._job_steps is not None:
            self._connect(job, self._job_steps)
        if self._checkpoint is not None:
            self._loop.load_strategy_state(Path(self._checkpoint, STATE_FOLDER_SUFFIX), self._embedded_state)
        self._loop.set_progress(self.state.global_step, self.state.max_steps)
        # Accelerate's wrapper keeps the `step` method for a gradient scaler, and the strategy may have replaced it.
        self.optimizer.__setstate__({})
        return job

    def evaluation_loop(self, *args: Any, **options: Any) -> Any:
        """Evaluate or predict with the same weights on all workers, temporarily averaging replicas that differ."""
        with self._loop.use_synchronized_model():
            return super().evaluation_loop(*args, **options)

    # --- elastic jobs ---

    def get_train_dataloader(self) -> Any:
        """Return the training loader, or while training in an elastic job, the job's steps."""
        loader = super().get_train_dataloader()
        if not self.is_in_train or script_node() is None:
            return loader
        try:
            self.check_can_share()
            job_steps = JobSteps(
                loader,
                self.args.gradient_accumulation_steps,
                on_step=lambda step: step,
                local_data=self._local_data,
                coupled_loss=self._coupled_loss,
            )
            if not self._local_data:
                check_order_can_be_shared(job_steps.source, self.model)
        except Exception as error:
            continue_alone(error)
            return loader
        arguments = TrainerArguments(self.args)
        self._restore.callback(arguments.restore)
        self._set_while_training(self, _job_steps=job_steps, _arguments=arguments, _loaded_step=None)
        # Before the script's callbacks, which may read the epoch and the arguments.
        self.callback_handler.callbacks.insert(0, _StepCallback(self._loop, job_steps, arguments))
        self._restore.callback(self.remove_callback, _StepCallback)
        on_epoch_begin = self.callback_handler.on_epoch_begin

        def begin_epoch(*args: Any, **options: Any) -> Any:
            control = on_epoch_begin(*args, **options)
            arguments.hide_accumulation()  # until `get_batch_samples`
            return control

        self._set_while_training(self.callback_handler, on_epoch_begin=begin_epoch)
        if is_helper_node():
            self._follow_main_node()
        return job_steps

    def _connect(self, job: AttachedJob, job_steps: JobSteps) -> None:
        job_steps.connect(job)
        if job.elastic is None:  # the main node trains alone
            return
        self._share_losses(job)
        self._set_while_training(self, _job_losses=job.elastic.metrics.losses, _num_logged_losses=0)
        self._set_while_training(self, _logs=TrainerLogs(self, job.elastic.metrics))
        for name in _SCHEDULE_ARGUMENTS:
            job.elastic.share_setting(name, getattr(self.args, name))
        if self.args.eval_strategy == "steps":
            job.elastic.set_evaluation(LoopEvaluation(interval=self.state.eval_steps, restarts_each_epoch=False))

    def _follow_main_node(self) -> None:
        node = script_node()
        assert node is not None, "the script has joined a job"
        spec = node.wait_for_job()
        schedule = {name: spec.settings[name] for name in _SCHEDULE_ARGUMENTS if name in spec.settings}
        self._set_while_training(
            self.args, max_steps=spec.steps or self.args.max_steps, eval_on_start=False, **schedule
        )
        helper = _HelperCallback(self._loop)
        self._set_while_training(self, _helper=helper)
        self.add_callback(helper)
        self._restore.callback(self.remove_callback, _HelperCallback)
        trainer_logger = logging.getLogger(Trainer.__module__)
        trainer_logger.addFilter(_is_not_about_empty_epoch)
        self._restore.callback(trainer_logger.removeFilter, _is_not_about_empty_epoch)

    def set_initial_training_values(self, *args: Any, **options: Any) -> Any:
        """Return the length of the training. On other nodes it has no end, since a restarted job repeats steps."""
        if self._arguments is None:
            return super().set_initial_training_values(*args, **options)
        self._arguments.hide_accumulation()
        num_epochs, steps_per_epoch, *others = super().set_initial_training_values(*args, **options)
        self._arguments.show_accumulation()
        if is_helper_node():
            num_epochs = sys.maxsize
            steps_per_epoch = sys.maxsize
        return num_epochs, steps_per_epoch, *others

    def is_world_process_zero(self) -> bool:
        """Return whether this is the first process, and in an elastic job, that of the main node."""
        return super().is_world_process_zero() and not is_helper_node()

    def save_model(self, *args: Any, **options: Any) -> None:
        """Save the model. In an elastic job, only the main node does."""
        if not is_helper_node():
            super().save_model(*args, **options)

    def push_to_hub(self, *args: Any, **options: Any) -> Any:
        """Upload the model. In an elastic job, only the main node does."""
        return None if is_helper_node() else super().push_to_hub(*args, **options)

    def _share_losses(self, job: AttachedJob) -> None:
        """Report each step's loss before its last backward pass, in which `ddp` commits the round."""
        original = self.accelerator.backward

        def backward(loss: Tensor, **options: Any) -> None:
            self._note_microbatch()
            self._weigh_batches()
            if self.accelerator.sync_gradients:
                job.observe(self._earlier_loss + self._loss_factor * loss.detach())
            original(loss, **options)

        self._set_while_training(self.accelerator, backward=backward)

    def log(self, logs: dict[str, float], *args: Any, **options: Any) -> None:
        """Log metrics. In an elastic job, only the main node does, with the loss of all nodes."""
        if is_helper_node():
            return
        losses = self._job_losses
        if losses is not None and "loss" in logs:
            if new_losses := losses[self._num_logged_losses :]:
                logs["loss"] = fmean(new_losses)
            self._num_logged_losses = len(losses)
        if losses and "train_loss" in logs:
            logs["train_loss"] = fmean(losses)
        super().log(logs, *args, **options)

    def get_total_train_batch_size(self, args: Any) -> Any:
        """Return the global batch size."""
        if self._job_steps is None:
            return super().get_total_train_batch_size(args)
        return self._job_steps.batch_size

    def _set_while_training(self, owner: object, **values: Any) -> None:
        for name, value in values.items():
            self._restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

    def _move_to_step(self, step: int) -> None:
        """Skip the steps that the job has taken without this node, and keep them out of the logged mean losses."""
        skipped = step - self.state.global_step
        self.state.global_step = step
        for name in ("_globalstep_last_logged", "_initial_global_step"):
            if hasattr(self, name):
                setattr(self, name, getattr(self, name) + skipped)

    # --- overrides of private Trainer methods ---

    def _wrap_model(self, model: nn.Module, training: bool = True, *args: Any, **options: Any) -> nn.Module:
        """Prepare the model for its device and precision, and keep the Trainer from wrapping it in DDP."""
        if training:
            model = self.accelerator.prepare_model(model, evaluation_mode=True)
        wrapped: nn.Module = super()._wrap_model(model, training, *args, **options)
        return wrapped

    def _track_num_input_tokens(self, inputs: Any) -> None:
        if self._loaded_step is None:  # otherwise `training_step` has counted all micro-batches
            super()._track_num_input_tokens(inputs)

    def _maybe_log_save_evaluate(self, *args: Any, **options: Any) -> None:
        job = self._loop.job
        has_left = job is not None and job.ctx.elastic is not None and job.ctx.elastic.has_left
        if has_left and self._loaded_step is None:
            # The Trainer takes the interruption for the end of an epoch. That evaluation would count towards early
            # stopping, and could make this checkpoint the best.
            self.control.should_evaluate = False
        super()._maybe_log_save_evaluate(*args, **options)

    def _save_checkpoint(self, *args: Any, **options: Any) -> None:
        arguments = nullcontext() if self._arguments is None else self._arguments.as_in_script()
        with self._loop.use_synchronized_model(), arguments:
            super()._save_checkpoint(*args, **options)
        self._loop.note_checkpoint()

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        embedded = self._loop.embedded_state()
        if embedded is None:
            super()._save_optimizer_and_scheduler(output_dir)
            self._loop.save_strategy_state(Path(output_dir, STATE_FOLDER_SUFFIX))
            return

        def add_state(optimizer: Any, state: dict[str, Any]) -> None:
            state[EMBEDDED_STATE_KEY] = embedded  # an optimizer ignores unknown entries when it loads

        with innermost_optimizer(self.optimizer).register_state_dict_post_hook(add_state):
            super()._save_optimizer_and_scheduler(output_dir)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        def take_state(optimizer: Any, state: dict[str, Any]) -> None:
            self._embedded_state = state.get(EMBEDDED_STATE_KEY)

        self._checkpoint = checkpoint
        self._embedded_state = None
        with innermost_optimizer(self.optimizer).register_load_state_dict_pre_hook(take_state):
            super()._load_optimizer_and_scheduler(checkpoint)

    def _load_best_model(self) -> None:
        """Finish the strategy before loading the best model, so that in-flight updates cannot modify it."""
        job = self._loop.job
        if job is not None and job.elastic is not None:  # the other nodes get it too
            job.elastic.end_with_model(super()._load_best_model)
        self._loop.detach_strategy()
        if job is None or job.elastic is None:
            super()._load_best_model()


def _is_not_about_empty_epoch(record: logging.LogRecord) -> bool:
    """Another node learns that the job has ended by asking for a step, perhaps the first of an epoch."""
    return "not to be a single sample" not in str(record.msg)


class _StepCallback(TrainerCallback):
    """Shows the script's arguments, and the job's epoch, where the Trainer would count from this node's first step."""

    def __init__(self, loop: TrainingLoopAdapter, job_steps: JobSteps, arguments: TrainerArguments) -> None:
        self._loop = loop
        self._source = job_steps.source
        self._arguments = arguments

    def on_step_begin(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        self._arguments.show_accumulation()

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        job = self._loop.job
        if job is not None and job.driver.progress.plan.steps_per_epoch and self._source.num_batches:
            epoch, steps = divmod(job.step, job.driver.progress.plan.steps_per_epoch)
            # It counts batches, of which an epoch's last step may have fewer.
            state.epoch = epoch + steps * self._source.batches_per_step / self._source.num_batches


class _HelperCallback(TrainerCallback):
    """Overrules the other callbacks on a node that leaves evaluating, saving and stopping to the main node."""

    def __init__(self, loop: TrainingLoopAdapter) -> None:
        self._loop = loop
        self._epoch: Iterator[Any] | None = None

    def open_epoch(self, new: Iterator[Any]) -> Iterator[Any]:
        """Transformers 5.0 ends an epoch after the loader's length, which is too early after a test's extra steps."""
        if self._epoch is None:
            self._epoch = new
        return self._epoch

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        job = self._loop.job
        control.should_log = False
        control.should_evaluate = False
        control.should_save = False
        control.should_training_stop = job is not None and job.driver.progress.has_ended

    def on_epoch_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        if control.should_epoch_stop:
            self._epoch = None
        self.on_step_end(args, state, control)


def _scale_items(num_items: Any, factor: float) -> Any:
    """A batch with a factor of 0 only pads the step."""
    return num_items if factor in (0, 1) else num_items * factor
