"""Describes a user's loop to the job: what must be equal on all nodes, and which shares this one can take."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.data.dataset_probe import examine_dataset
from geartrain.attach.progress import Progress
from geartrain.attach.schedules import unwrap_scheduler
from geartrain.common.job_record import JobSpec
from geartrain.core.elastic import LoopSetup, NodeCapacity
from geartrain.core.node_role import NodeRole
from geartrain.core.recipe.description import describe_loop, describe_loop_data, find_changes, undo_changes
from geartrain.core.strategy import Strategy
from geartrain.elastic.local_data import identify_local_data

_LEARNING_RATE_ENTRY = re.compile(r"(optimizer|scheduler).*'s (\w+[ _])?lrs?\b")
"""The entries of a recipe that nodes need not agree on, because they take them from the main node."""


class LoopRecipe:
    """Builds the `LoopSetup`. A resumed loop gets the recipe with which its job began, whatever has changed since."""

    def __init__(self, progress: Progress, strategy: Strategy) -> None:
        self._progress = progress
        self._strategy = strategy
        self._max_grad_norm: float | None = None
        self._saved_changes: dict[str, str | None] = {}
        self._spec: JobSpec | None = None

    def set_clipping(self, max_grad_norm: float | None) -> None:
        """Add the loop's clipping, if a library knows it."""
        self._max_grad_norm = max_grad_norm

    def changes(self) -> dict[str, str | None]:
        """Return what the training has changed since the recipe was made, for a checkpoint."""
        if self._spec is None:
            return self._saved_changes
        return find_changes(self._spec.recipe, self._progress.model, self._progress.dispatcher.optimizers)

    def load_changes(self, changes: dict[str, str | None]) -> None:
        """Restore the result of `changes`."""
        self._saved_changes = changes

    def setup(self, settings: dict[str, Any], saved_node_state: Mapping[str, Any]) -> LoopSetup:
        """Describe the loop before its first step."""
        progress = self._progress
        strategy = self._strategy
        step_hooks = progress.dispatcher.step_hooks
        if isinstance(step_hooks, ChoosesStrategy):
            assert step_hooks.chosen is not None, "an elastic job starts with an exchange"
            strategy = step_hooks.chosen
        self._spec = self._describe_job(strategy, settings)
        return LoopSetup(
            model=progress.model,
            optimizers=progress.dispatcher.optimizers,
            spec=self._spec,
            capacity=self._capacity(),
            steps_per_round=strategy.steps_per_period,
            is_exchange_exact=strategy.effect == "exact",
            step=progress.step,
            local_position=None if progress.plan.local_samples is None else progress.position.local_samples_read,
            saved=saved_node_state,
        )

    def _capacity(self) -> NodeCapacity:
        plan = self._progress.plan
        whole = self._progress.whole_batch()
        return NodeCapacity(
            min_share=min(whole.min_samples, whole.batch),
            max_share=None if plan.max_share is None else plan.max_share * whole.num_workers,
            max_microbatch=plan.max_microbatch,
            needs_share=self._progress.workers.ctx.node_role is NodeRole.MAIN,  # only the loop's body applies an update
            can_look_ahead=False,  # until its `LookAheadTrial`
            prefetch_steps=plan.prefetch_steps,
            local_samples=plan.local_samples,
            data_id=None
            if plan.local_samples is None
            else examine_dataset(identify_local_data, plan.dataset, plan.loader),
        )

    def _describe_job(self, strategy: Strategy, settings: dict[str, Any]) -> JobSpec:
        progress = self._progress
        plan = progress.plan
        recipe = describe_loop(
            progress.model,
            progress.dispatcher.optimizers,
            [unwrap_scheduler(scheduler) for scheduler in progress.schedules.schedulers],
            steps=progress.length,
            max_grad_norm=self._max_grad_norm,
        )
        if plan.dataset is not None and plan.local_samples is None:
            recipe |= examine_dataset(describe_loop_data, plan.dataset, plan.loader)
        recipe = undo_changes(recipe, self._saved_changes)
        recipe = {name: value for name, value in recipe.items() if not _LEARNING_RATE_ENTRY.match(name)}
        recipe["extra state"] = ", ".join(type(item).__name__ for item in progress.extra_state) or "none"
        recipe["local data"] = str(plan.local_samples is not None)
        if plan.loss_reduction == "sum":
            recipe["loss_reduction"] = "sum"
        return JobSpec(
            name=type(progress.model).__name__,
            strategy=str(strategy),
            chooser=None if strategy is self._strategy else str(self._strategy),
            recipe=recipe,
            settings=settings,
            batch=plan.batch,
            steps=progress.length,
            steps_per_epoch=plan.steps_per_epoch,
            microbatch=plan.loader_batch if plan.coupled_loss else None,
            share_unit=plan.unit,
            counts_microbatches=progress.counts_microbatches,
            loader_batch=plan.loader_batch,
        )
