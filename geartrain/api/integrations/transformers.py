"""A strategy for the Hugging Face Trainer: `GeartrainTrainer(strategy="diloco:period=50", ...)`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn
from transformers import Trainer

from geartrain.api.integrations.library_loop import FOLDER, LibraryLoop
from geartrain.common.errors import StrategyError
from geartrain.training.core.strategy import Strategy


class GeartrainTrainer(Trainer):
    """Trains as Hugging Face's Trainer does, with the exchange of a geartrain strategy in place of DDP's all-reduce.

    A callback could not do this: the Trainer wraps the model with DDP before it calls any. Put before another Trainer
    class, this one does the same for that one. Checkpoints have a folder `.geartrain` if the strategy has a state to go
    on with.

    Args:
        strategy: in text or a value; one that is attachable. All other arguments are the Trainer's.
        skip_unused: like `ddp_find_unused_parameters`, see `geartrain.attach`.

    Example:
        trainer = GeartrainTrainer(strategy="diloco:period=50", model=model, args=args, train_dataset=rows)

        class Translation(GeartrainTrainer, Seq2SeqTrainer):
            pass

    Raises StrategyError for strategies that fit into no loop, for FSDP, DeepSpeed and `auto_find_batch_size`, and for
    `fp16` where workers train models of their own.
    """

    def __init__(self, *args: Any, strategy: str | Strategy, skip_unused: bool = False, **options: Any) -> None:
        self._loop = LibraryLoop(strategy, skip_unused=skip_unused)
        self._checkpoint: str | None = None
        super().__init__(*args, **options)
        taken = {
            "FSDP": self.is_fsdp_enabled,
            "DeepSpeed": self.is_deepspeed_enabled,
            "auto_find_batch_size": self.args.auto_find_batch_size,
        }
        for name, wanted in taken.items():
            if wanted:
                raise StrategyError(
                    f"{name} and {self._loop.strategy.name} cannot train together; leave {name} out of the "
                    "TrainingArguments, or use a Trainer without a strategy"
                )

    def train(self, *args: Any, **options: Any) -> Any:
        """As of the Trainer. Afterwards all workers have the same model."""
        self._checkpoint = None
        try:
            output = super().train(*args, **options)
            self._end()
            return output
        finally:
            self._loop.leave()

    def training_step(self, model: nn.Module, *args: Any, **options: Any) -> Any:
        """The first one attaches the strategy: weights and optimizer are there, also those of a checkpoint."""
        if self._loop.optimizer is None:
            self._begin()
        return super().training_step(model, *args, **options)

    def _begin(self) -> None:
        self._loop.begin(
            self.model,
            [self.optimizer.optimizer],
            accumulate=self.args.gradient_accumulation_steps,
            last_backward=lambda: self.accelerator.sync_gradients,
            scaled=self.accelerator.scaler is not None,
            clips=bool(self.args.max_grad_norm),
        )
        if self._checkpoint is not None:
            self._loop.load(Path(self._checkpoint, FOLDER))
        # The Trainer steps with Accelerate's wrapper, and that one with what is in it.
        self._own_optimizer, self.optimizer.optimizer = self.optimizer.optimizer, self._loop.optimizer

    def _end(self) -> None:
        if self._loop.optimizer is not None:
            self._loop.end()
            self.optimizer.optimizer = self._own_optimizer

    def evaluation_loop(self, *args: Any, **options: Any) -> Any:
        """Also of `predict`: the model has all updates."""
        self._loop.apply_pending_updates()
        return super().evaluation_loop(*args, **options)

    # --- what the Trainer calls between its public methods ----------------------------------------------------------

    def _wrap_model(self, model: nn.Module, training: bool = True, *args: Any, **options: Any) -> nn.Module:
        """Prepared for its device and precision but not wrapped with DDP, the model is left as it is afterwards."""
        if training:
            model = self.accelerator.prepare_model(model, evaluation_mode=True)
        wrapped: nn.Module = super()._wrap_model(model, training, *args, **options)
        return wrapped

    def _save_checkpoint(self, *args: Any, **options: Any) -> None:
        self._loop.apply_pending_updates()
        super()._save_checkpoint(*args, **options)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self._loop.save(Path(output_dir, FOLDER))

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        self._checkpoint = checkpoint

    def _load_best_model(self) -> None:
        """After the last step: what is in flight must not arrive in the best model."""
        self._end()
        super()._load_best_model()
