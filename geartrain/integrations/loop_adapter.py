"""Attaches a strategy to a third-party training loop, and saves and restores its state."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach import attach, attached
from geartrain.common.errors import StrategyError
from geartrain.integrations.strategy_state import StrategyStateStore
from geartrain.run import arguments
from geartrain.runtime.init import init
from geartrain.training.checkpoint.serialization import report_invalid_state
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.strategy import Strategy
from geartrain.training.user_loop.choice import ChoosesStrategy

STATE_FOLDER_SUFFIX = ".geartrain"
"""Suffix of the folder, next to or inside a library's checkpoint, that holds the strategy's state."""


class TrainingLoopAdapter:
    """Attaches a strategy to a third-party training loop, and saves and restores its state.

    Args:
        strategy: A `Strategy` or a string such as "diloco:period=50".
        skip_unused: See `geartrain.attach`.

    Attributes:
        strategy: The parsed strategy.
        optimizer: The optimizer to step with while the strategy is attached, otherwise None.
    """

    def __init__(self, strategy: str | Strategy, *, skip_unused: bool = False) -> None:
        self.strategy = arguments.resolve_strategy(strategy)
        if self.strategy.requirements.dynamic_batch_size and self.strategy.requirements.attachable:
            raise StrategyError(
                f"{self.strategy} lets a slow worker skip steps, but this library logs, evaluates and saves at fixed "
                "ones.\n  leave out period_seconds, or use geartrain.train or geartrain.attach"
            )
        self.optimizer: Optimizer | None = None
        self._skip_unused = skip_unused
        self._attach_block = ExitStack()
        self._swapped: list[tuple[Tensor, Tensor]] | None = None  # model tensors, each with its other value

    def attach_strategy(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        *,
        num_microbatches: int,
        last_backward: Callable[[], bool],
    ) -> None:
        """Attach the strategy. Call on all workers once the initial weights and optimizer state are loaded.

        Args:
            model, num_microbatches, last_backward: See `geartrain.attach`.
            optimizers: The library's optimizers. There must be exactly one.
        """
        if len(optimizers) != 1:
            raise StrategyError(
                f"{self.strategy.name} supports only one optimizer, but the model has {len(optimizers)}.\n"
                "  train all parameters with one optimizer, in groups if they need options of their own"
            )
        ctx = init()
        attach_context = attach(
            self.strategy,
            model,
            optimizers[0],
            ctx,
            num_microbatches=num_microbatches,
            skip_unused=self._skip_unused,
            last_backward=last_backward,
        )
        self.optimizer = self._attach_block.enter_context(attach_context)
        self._ctx = ctx
        self._model = model
        self._step_hooks = attached(self.optimizer).step_hooks

    @property
    def _replicas_can_differ(self) -> bool:
        return self.strategy.effect in ("local", "gossip") or not self._step_hooks.sums_gradients

    def share_progress(self, step: int, schedulers: Sequence[Any], total_steps: float) -> None:
        """Tell an elastic job how many steps the library has taken, and which schedulers follow them.

        Args:
            total_steps: The length of the training, on which a choice of strategy depends. Not finite, or not
                positive, if the library does not know it.
        """
        assert self.optimizer is not None, "the strategy is attached"
        if isinstance(self._step_hooks, ChoosesStrategy) and 0 < total_steps < math.inf:
            self._step_hooks.remaining_steps = int(total_steps) - step
        attached(self.optimizer).step = step
        attached(self.optimizer).share(*schedulers)

    @property
    def step(self) -> int:
        """See `AttachedStrategy.step`."""
        assert self.optimizer is not None, "the strategy is attached"
        return attached(self.optimizer).step

    @contextmanager
    def use_synchronized_model(self) -> Iterator[None]:
        """Give all workers the same model during this block. Enter it on all workers at the same point.

        Libraries evaluate on all workers but save worker 0's model, which is only consistent if the replicas are equal.
        Parameters are averaged if they may have diverged, and buffers are worker 0's, as with DDP. Afterwards each
        worker has its own replica again, so training is not affected.
        """
        if self.optimizer is None or self._swapped is not None:  # not attached, or nested in another such block
            yield
            return
        attached(self.optimizer).wait_for_transfers()
        self._swapped = self._synchronized_model_tensors()
        self._swap_local_and_synchronized_weights()
        try:
            yield
        finally:
            self._swap_local_and_synchronized_weights()
            self._swapped = None

    def _synchronized_model_tensors(self) -> list[tuple[Tensor, Tensor]]:
        ctx = self._ctx
        if ctx.num_workers == 1:
            return []
        pairs = []
        if self._replicas_can_differ:
            for parameter in trainable_parameters(self._model):
                total = parameter.detach().to(torch.promote_types(parameter.dtype, torch.float32), copy=True)
                dist.all_reduce(total, group=ctx.workers)
                pairs.append((parameter.data, (total / ctx.num_workers).to("cpu", parameter.dtype)))
        persistent = self._model.state_dict().keys()
        for name, buffer in self._model.named_buffers():
            if name not in persistent:
                continue
            value = buffer.clone()
            dist.broadcast(value, group=ctx.workers, group_src=0)
            pairs.append((buffer.data, value.cpu()))
        return pairs

    def _swap_local_and_synchronized_weights(self) -> None:
        """Swap the model's weights between this worker's own replica and the version that all workers share."""
        swapped = self._swapped or []
        for index, (tensor, other) in enumerate(swapped):
            swapped[index] = tensor, tensor.to("cpu", copy=True)
            tensor.copy_(other)

    def detach_strategy(self) -> None:
        """Complete in-flight communication and detach the strategy. All workers then have the same model."""
        if self.optimizer is not None:
            self._attach_block.close()
            # A callback may have loaded each worker's own moving average after the last synchronization.
            for tensor, value in self._synchronized_model_tensors():
                tensor.copy_(value)
        self.optimizer = None

    def abort(self) -> None:
        """Detach the strategy after a failure, without communicating. Does nothing after `detach_strategy`."""
        self.optimizer = None
        # Leaving the block with an error skips `StepHooks.finish`, which would communicate.
        self._attach_block.__exit__(RuntimeError, RuntimeError("training was aborted"), None)

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def save_strategy_state(self, folder: Path) -> None:
        """Save each worker's strategy state in `folder`. Call on all workers at the same point.

        The library must save its own checkpoint inside `use_synchronized_model`. It holds only that model and
        worker 0's optimizer, so if replicas diverge, each worker also saves its own here.
        """
        if self.optimizer is None:
            return
        with self.use_synchronized_model():
            # The store hashes the synchronized weights, which the library saves. The state holds this worker's own.
            store = StrategyStateStore(folder, self._ctx, self.strategy, self._model)
            self._swap_local_and_synchronized_weights()
            try:
                state: dict[str, Any] = {"hooks": attached(self.optimizer).state_dict()}
                if self._replicas_can_differ:
                    state.update(model=self._model.state_dict(), optimizer=self.optimizer.state_dict())
                if any(state.values()):
                    store.write(state)
                else:
                    store.write(None)
            finally:
                self._swap_local_and_synchronized_weights()

    def load_strategy_state(self, folder: Path) -> None:
        """Restore the state written by `save_strategy_state`, resharding it if the number of workers has changed.

        Call on all workers at the same point, after the library has restored the model and optimizer.

        Raises:
            StrategyError: If the state is incomplete, damaged, or from another strategy or checkpoint.
        """
        if self.optimizer is None:
            return
        attached_strategy = attached(self.optimizer)
        state = StrategyStateStore(folder, self._ctx, self.strategy, self._model).read()
        if state is None:
            if attached_strategy.state_dict():
                warnings.warn(
                    f"there is no state of {self.strategy.name} in {str(folder)!r}, so the strategy restarts from "
                    "the weights of the checkpoint",
                    stacklevel=2,
                )
            return
        with report_invalid_state(folder):
            if "model" in state:
                self._model.load_state_dict(state["model"])
                self.optimizer.load_state_dict(state["optimizer"])
            if state["hooks"]:
                attached_strategy.load_state_dict(state["hooks"])
