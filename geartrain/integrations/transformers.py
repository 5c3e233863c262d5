"""A strategy for the Hugging Face Trainer: `GeartrainTrainer(strategy="diloco:period=50", ...)`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn
from transformers import Trainer, TrainerCallback

from geartrain.common.errors import StrategyError
from geartrain.integrations.loop_adapter import STATE_FOLDER_SUFFIX, TrainingLoopAdapter
from geartrain.runtime.init import script_node
from geartrain.training.core.elastic import ElasticNode
from geartrain.training.core.strategy import Strategy


class GeartrainTrainer(Trainer):
    """A Hugging Face `Trainer` that uses a geartrain strategy instead of DDP's all-reduce.

    This is a subclass because the Trainer wraps the model in DDP before any callback runs. To combine it with another
    Trainer subclass, list it first among the bases. If the strategy has state, checkpoints contain a `.geartrain`
    folder. After `geartrain.init(join=...)`, it trains as one node of that job.

    Args:
        strategy: An attachable `Strategy`, or its string form. Other arguments are passed to `Trainer`.
        skip_unused: Like `ddp_find_unused_parameters`; see `geartrain.attach`.

    Raises:
        StrategyError: For a non-attachable strategy, FSDP, DeepSpeed or `auto_find_batch_size`.

    Example:
        trainer = GeartrainTrainer(strategy="diloco:period=50", model=model, args=args, train_dataset=rows)

        class Translation(GeartrainTrainer, Seq2SeqTrainer):
            pass
    """

    def __init__(self, *args: Any, strategy: str | Strategy, skip_unused: bool = False, **options: Any) -> None:
        self._loop = TrainingLoopAdapter(strategy, skip_unused=skip_unused)
        self._checkpoint: str | None = None
        super().__init__(*args, **options)
        conflicting_features = {
            "FSDP": self.is_fsdp_enabled,
            "DeepSpeed": self.is_deepspeed_enabled,
            "auto_find_batch_size": self.args.auto_find_batch_size,
        }
        for name, enabled in conflicting_features.items():
            if enabled:
                raise StrategyError(
                    f"{name} and {self._loop.strategy.name} cannot train together; leave {name} out of the "
                    "TrainingArguments, or use a Trainer without a strategy"
                )

    def train(self, *args: Any, **options: Any) -> Any:
        """Run `Trainer.train`. Afterwards all workers have the same model."""
        self._checkpoint = None
        node = script_node()
        if node is not None:
            self._follow_job(node)
        try:
            output = super().train(*args, **options)
            self._detach_strategy()
            return output
        finally:
            self._loop.abort()

    def _follow_job(self, node: ElasticNode) -> None:
        if self.args.load_best_model_at_end:
            raise StrategyError(
                "in an elastic job, each node has its own checkpoints, so load_best_model_at_end would give them "
                "different models; leave it out"
            )
        self.args.data_seed = node.seed  # or all nodes would read the same samples
        self.accelerator.dataloader_config.data_seed = node.seed
        self.pop_callback(_ElasticCallback)
        self.add_callback(_ElasticCallback(self._loop, node))

    def training_step(self, model: nn.Module, *args: Any, **options: Any) -> Any:
        """Run a training step. The first call attaches the strategy, after any checkpoint has been loaded."""
        if self._loop.optimizer is None:
            self._attach_strategy()
        return super().training_step(model, *args, **options)

    def _attach_strategy(self) -> None:
        self._loop.attach_strategy(
            self.model,
            [self.optimizer.optimizer],
            num_microbatches=self.args.gradient_accumulation_steps,
            last_backward=lambda: self.accelerator.sync_gradients,
        )
        if self._checkpoint is not None:
            self._loop.load_strategy_state(Path(self._checkpoint, STATE_FOLDER_SUFFIX))
        self._loop.share_progress(self.state.global_step, [self.lr_scheduler], self.state.max_steps)
        # The Trainer steps Accelerate's wrapper, so replace the optimizer inside it. Unlike an assignment,
        # `__setstate__` also renews the `step` methods that it keeps for a gradient scaler.
        self._original_optimizer = self.optimizer.optimizer
        self.optimizer.__setstate__({"optimizer": self._loop.optimizer})

    def _detach_strategy(self) -> None:
        if self._loop.optimizer is not None:
            self._loop.detach_strategy()
            self.optimizer.__setstate__({"optimizer": self._original_optimizer})

    def evaluation_loop(self, *args: Any, **options: Any) -> Any:
        """Evaluate or predict with the same weights on all workers, temporarily averaging replicas that differ."""
        with self._loop.use_synchronized_model():
            return super().evaluation_loop(*args, **options)

    # --- overrides of private Trainer methods ---

    def _wrap_model(self, model: nn.Module, training: bool = True, *args: Any, **options: Any) -> nn.Module:
        """Prepare the model for its device and precision, and keep the Trainer from wrapping it in DDP."""
        if training:
            model = self.accelerator.prepare_model(model, evaluation_mode=True)
        wrapped: nn.Module = super()._wrap_model(model, training, *args, **options)
        return wrapped

    def _save_checkpoint(self, *args: Any, **options: Any) -> None:
        with self._loop.use_synchronized_model():
            super()._save_checkpoint(*args, **options)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self._loop.save_strategy_state(Path(output_dir, STATE_FOLDER_SUFFIX))

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        self._checkpoint = checkpoint

    def _load_best_model(self) -> None:
        """Finish the strategy before loading the best model, so that in-flight updates cannot modify it."""
        self._detach_strategy()
        super()._load_best_model()


class _ElasticCallback(TrainerCallback):
    """Moves a Trainer that has joined a job on to its step, and stops it when the job has ended or is lost."""

    def __init__(self, loop: TrainingLoopAdapter, node: ElasticNode) -> None:
        self._loop = loop
        self._node = node

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        state.global_step = self._loop.step - 1  # the Trainer has yet to count this one

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        if self._node.has_left:
            control.should_save = True
        if self._node.has_left or self._node.final_step is not None:
            control.should_training_stop = True
