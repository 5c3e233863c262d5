"""Attaches a strategy to a third-party training loop, and saves and restores its state."""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.attach import attach, attach_alone, resolve_strategy
from geartrain.attach.init import init, script_node
from geartrain.attach.job import PROGRESS_KEY, AttachedJob
from geartrain.attach.pool_script import is_left_alone, num_finished_trainings
from geartrain.checkpoint.serialization import report_invalid_state
from geartrain.common.errors import StrategyError
from geartrain.common.stored_formats import EMBEDDED_STATE, JOB_STATE
from geartrain.common.torch_compat import tree_leaves
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import StepHooks
from geartrain.core.strategy import Strategy
from geartrain.integrations.strategy_state import StrategyStateStore
from geartrain.pool.environment import replace_auto

logger = logging.getLogger(__name__)

_LOCAL_KEY = "local"
"""The entry of a gradient exchange's state that holds one worker's random number generators."""

STATE_FOLDER_SUFFIX = ".geartrain"
"""Suffix of the folder, next to or inside a library's checkpoint, that holds the strategy's state."""

EMBEDDED_STATE_KEY = "geartrain"
"""The entry of a library's checkpoint that holds `TrainingLoopAdapter.embedded_state`."""


def is_helper_node() -> bool:
    """Return whether this script is a node of an elastic job other than the main one, and so writes no outputs."""
    node = script_node()
    return node is not None and not node.is_main


class TrainingLoopAdapter:
    """Attaches a strategy to a third-party training loop, and saves and restores its state.

    Args:
        strategy, skip_unused: See `geartrain.attach`.

    Attributes:
        strategy: The parsed strategy.
        job: The result of `attach` while the strategy is attached, otherwise None.
    """

    def __init__(self, strategy: str | Strategy | None, *, skip_unused: bool = False) -> None:
        self.strategy = resolve_strategy(replace_auto(strategy))
        self._requested_strategy = strategy
        if self.strategy.requirements.dynamic_batch_size and self.strategy.requirements.attachable:
            raise StrategyError(
                f"{self.strategy} lets a slow worker skip steps, but this library logs, evaluates and saves at fixed "
                "ones.\n  leave out period_seconds, or use geartrain.train or geartrain.attach"
            )
        self.job: AttachedJob | None = None
        self._skip_unused = skip_unused
        self._swapped: list[tuple[Tensor, Tensor]] | None = None  # model tensors, each with its other value

    def attach_strategy(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        *,
        num_microbatches: int,
        last_backward: Callable[[], bool],
        schedulers: Sequence[Any] = (),
        max_grad_norm: float | None = None,
    ) -> AttachedJob:
        """Attach the strategy. Call on all workers once the initial weights and optimizer state are loaded.

        Args:
            model, optimizers, num_microbatches, last_backward: See `geartrain.attach`.
            schedulers, max_grad_norm: For an elastic job, which compares them between nodes.
        """
        if self._requested_strategy is None and replace_auto(None) is None and num_finished_trainings() > 0:
            self._requested_strategy = "ddp"  # after a pool's job, an unchanged script trains as it always has
            self.strategy = resolve_strategy("ddp")
        try:
            job = attach(
                model,
                optimizers,
                strategy=self._requested_strategy,
                num_microbatches=num_microbatches,
                skip_unused=self._skip_unused,
                last_backward=last_backward,
                checkpoint_every=0,  # the library has its own
            )
        except Exception:
            if not is_left_alone() or init().num_workers > 1 or not self.strategy.supports_elastic:
                raise
            job = attach_alone(model, optimizers, self.strategy)
        if job.elastic is not None:
            job.register(schedulers=schedulers)
            job.elastic.set_clipping(max_grad_norm)
        self.job = job
        self._ctx = job.ctx
        self._model = model
        self._optimizer = job.driver.dispatcher.strategy_loop.optimizer
        self._dispatcher = job.driver.dispatcher
        return job

    @property
    def _step_hooks(self) -> StepHooks:
        return self._dispatcher.step_hooks

    @property
    def _replicas_can_differ(self) -> bool:
        if self._ctx.elastic is None and self._ctx.num_workers == 1 and is_left_alone():
            return False
        return self.strategy.effect in ("local", "gossip") or not self._step_hooks.has_one_model

    def on_batch(self, *, is_last: bool) -> None:
        """Call before each forward pass, with whether an evaluation or the end of an epoch follows its step."""
        if self.job is not None:
            self.job.driver.dispatcher.on_batch(is_last=is_last)

    def around_passes(self) -> AbstractContextManager[None]:
        """See `ElasticSteps.around_passes`."""
        if self.job is not None and self.job.elastic is not None:
            return self.job.elastic.around_passes()
        return self._dispatcher.shield.around_passes()

    def use_shared_order(self) -> None:
        """Tell a strategy that chooses its exchange that the library divides one dataset among the workers."""
        if self.job is not None:
            self.job.driver.dispatcher.use_shared_order()

    def set_progress(self, step: int, total_steps: float) -> None:
        """Tell the job how many steps the library has taken, unless a checkpoint has done so.

        Args:
            total_steps: The length of the training, on which a choice of strategy depends. Not finite, or not
                positive, if the library does not know it.
        """
        assert self.job is not None, "the strategy is attached"
        progress = self.job.driver.progress
        if not progress.position.is_restored:
            progress.move_to(step)
            if progress.plan.steps_per_epoch:
                progress.position.move_to(*divmod(step, progress.plan.steps_per_epoch))
        if 0 < total_steps < math.inf:
            self.job.driver.provider.set_length(int(total_steps))

    @contextmanager
    def use_synchronized_model(self) -> Iterator[None]:
        """Give all workers the same model during this block. Enter it on all workers at the same point.

        Libraries evaluate on all workers but save worker 0's model, which is only consistent if the replicas are equal.
        Parameters are averaged if they may have diverged, and buffers are worker 0's, as with DDP. Afterwards each
        worker has its own replica again, so training is not affected.
        """
        if self.job is None or self._swapped is not None:  # not attached, or nested in another such block
            yield
            return
        if self._dispatcher.shield.is_down:  # the library must not read provisional weights, nor wait for a round
            self._dispatcher.shield.settle(can_repeat=False)
        self.job.driver.dispatcher.apply_last_mean()
        self._step_hooks.wait_for_transfers()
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
        if self.job is None:
            return
        try:
            self.job.finish()
            # A callback may have loaded each worker's own moving average after the last synchronization.
            for tensor, value in self._synchronized_model_tensors():
                tensor.copy_(value)
        finally:
            self.abort()  # `finish` exits after SIGTERM, and an ended job cannot be saved again

    def abort(self) -> None:
        """Detach the strategy after a failure, without communicating. Does nothing after `detach_strategy`."""
        if self.job is not None:
            self.job.close()
        self.job = None

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def save_after_error(self, save: Callable[[], None]) -> None:
        """On the main node of an elastic job, call the library's `save` if the error has left a whole state."""
        job = self.job
        # With several workers, the others would never join the collectives of the library's checkpoint.
        if job is None or not job.is_main or self._ctx.num_workers > 1:
            return
        if self._ctx.elastic is None and not is_left_alone():
            return
        if job.driver.progress.num_ended_steps == 0 or job.driver.dispatcher.is_updating:
            return
        try:
            save()
        except Exception as error:  # the first error must reach the user
            logger.warning("Step %d was not saved: %s", job.step, error)

    def note_checkpoint(self) -> None:
        """Call once the library has written a checkpoint from which it can resume."""
        if self.job is not None:
            self.job.driver.provider.note_checkpoint(self.job.step)

    def embedded_state(self) -> dict[str, Any] | None:
        """Return the state of an elastic job if it is small and serves all workers. Call on all at the same point.

        It then goes into a file of the library, which so writes the same files as it would alone. If the result is
        None, call `save_strategy_state`.
        """
        if self.job is None or self._replicas_can_differ:
            return None
        if self._ctx.elastic is None and num_finished_trainings() == 0 and not is_left_alone():
            return None
        hooks = self.job.state_dict()
        del hooks[JOB_STATE.key]
        progress = hooks.pop(PROGRESS_KEY)
        shared = {**hooks, _LOCAL_KEY: None}  # a worker can do without its own generators, as one that joins does
        if any(isinstance(leaf, Tensor) for leaf in tree_leaves(shared)):
            return None
        return EMBEDDED_STATE.stamp({"strategy": str(self.strategy), "hooks": hooks, PROGRESS_KEY: progress})

    def save_strategy_state(self, folder: Path) -> None:
        """Save each worker's strategy state in `folder`. Call on all workers at the same point.

        The library must save its own checkpoint inside `use_synchronized_model`. It holds only that model and
        worker 0's optimizer, so if replicas diverge, each worker also saves its own here.
        """
        if self.job is None:
            return
        with self.use_synchronized_model():
            # The store hashes the synchronized weights, which the library saves. The state holds this worker's own.
            store = StrategyStateStore(folder, self._ctx, self.strategy, self._model)
            self._swap_local_and_synchronized_weights()
            try:
                state: dict[str, Any] = {"hooks": self.job.state_dict()}
                del state["hooks"][JOB_STATE.key]
                progress = state["hooks"].pop(PROGRESS_KEY)
                has_own_steps = self.job.driver.progress.num_ended_steps or self._ctx.elastic is not None
                if has_own_steps:  # otherwise the library has the position
                    state[PROGRESS_KEY] = progress
                if self._replicas_can_differ:
                    state.update(model=self._model.state_dict(), optimizer=self._optimizer.state_dict())
                if any(state.values()):
                    store.write(state)
                else:
                    store.write(None)
            finally:
                self._swap_local_and_synchronized_weights()

    def load_strategy_state(self, folder: Path, embedded: dict[str, Any] | None = None) -> None:
        """Restore the state written by `save_strategy_state`, resharding it if the number of workers has changed.

        Call on all workers at the same point, after the library has restored the model and optimizer.

        Args:
            embedded: The `embedded_state` in the library's checkpoint, if it has one. It replaces the folder.

        Raises:
            StrategyError: If the state is incomplete, damaged, or from another strategy or checkpoint.
        """
        if self.job is None:
            return
        if embedded is not None:
            checkpoint = str(folder).removesuffix(STATE_FOLDER_SUFFIX)
            with EMBEDDED_STATE.loading(embedded, f"in {checkpoint!r}") as saved:
                hooks = saved["hooks"]
                if saved["strategy"] != str(self.strategy) or self._ctx.elastic is None:
                    hooks = {}  # the weights and the optimizer are complete, so any strategy can continue from them
                elif self._ctx.rank > 0 and _LOCAL_KEY in hooks:  # workers must not round alike
                    hooks = {**hooks, _LOCAL_KEY: None}
                self._load_state(self.job, {"hooks": hooks, PROGRESS_KEY: saved[PROGRESS_KEY]})
            return
        state = StrategyStateStore(folder, self._ctx, self.strategy, self._model).read()
        if state is not None:
            with report_invalid_state(folder):
                self._load_state(self.job, state)
        elif self._step_hooks.state_dict():
            warnings.warn(
                f"there is no state of {self.strategy.name} in {str(folder)!r}, so the strategy restarts from "
                "the weights of the checkpoint",
                stacklevel=2,
            )

    def _load_state(self, job: AttachedJob, state: dict[str, Any]) -> None:
        if "model" in state:
            self._model.load_state_dict(state["model"])
            self._optimizer.load_state_dict(state["optimizer"])
        if state["hooks"]:
            job.load_state_dict(JOB_STATE.stamp({**state["hooks"], PROGRESS_KEY: None}))
        if PROGRESS_KEY in state and (job.driver.progress.plan.batch or self._ctx.elastic is not None):
            job.driver.load_state_dict(state[PROGRESS_KEY])
