"""The whole state of a user's loop on one worker, for the checkpoints that the job writes by itself."""

from __future__ import annotations

import logging
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import ReduceLROnPlateau

from geartrain.attach.checkpoints.changed_schedules import apply_changes
from geartrain.attach.checkpoints.optimizer_state import load_optimizer_state, optimizer_state, placed_like
from geartrain.attach.schedules import unwrap_scheduler
from geartrain.attach.steps import StepDriver
from geartrain.attach.trained_parameters import TrainedParameters
from geartrain.checkpoint.frozen import check_same_base, omitted_checksums
from geartrain.checkpoint.health import HealthCheck
from geartrain.checkpoint.serialization import RebuiltTensor
from geartrain.common.errors import RunError
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.core.task.rng import get_global_rng_state, set_global_rng_state

logger = logging.getLogger(__name__)

_MIN_OMITTED_BYTES = 2**26
"""Frozen weights of this size are left out, since the script loads them again. Smaller ones may be random. Chosen."""


class LoopState:
    """Collects and restores the state as of the start of a step. Create it before the first one.

    An exception can interrupt the script anywhere. If that is before the update of a step, the script will repeat what
    it has done in this step, so that is undone. If it is after the update, the script will not run the rest of the
    step or of the epoch, so the schedulers are advanced as they were after earlier steps.

    Attributes:
        is_sharded: Whether each worker has another part of the model.
    """

    def __init__(self, driver: StepDriver, scaler: GradScaler | None) -> None:
        self._driver = driver
        self._schedules = driver.progress.schedules
        self._position = driver.progress.position
        self._scaler = scaler
        self._model = driver.dispatcher.strategy_loop.model
        self._optimizers = driver.dispatcher.optimizers
        self.is_sharded = any(is_dtensor(parameter) for parameter in self._model.parameters())
        self._trained = TrainedParameters(self._model, self._optimizers)
        self._first_trained = self._trained.state_dict()
        self._frozen_checksums = self._checksums_of_frozen_parameters()
        # A script that has loaded its own checkpoint has already decided which hyperparameters it keeps.
        self._initial_schedules = self._schedules.copy() if driver.step == 0 else None
        self._advances: dict[bool, list[int]] = {}  # of each scheduler in a step, by whether that ends an epoch
        self._remember_start()

    def _checksums_of_frozen_parameters(self) -> dict[str, str]:
        parameters = self._model.named_parameters(remove_duplicate=False)
        frozen = {name: local_tensor(parameter) for name, parameter in parameters if not parameter.requires_grad}
        if sum(tensor.nbytes for tensor in frozen.values()) < _MIN_OMITTED_BYTES:
            return {}
        return {name: tensor_checksum(tensor) for name, tensor in frozen.items()}

    # --- schedules ---

    def _scheduler_counts(self) -> list[int]:
        return [getattr(unwrap_scheduler(scheduler), "last_epoch", 0) for scheduler in self._schedules.schedulers]

    def _remember_start(self) -> None:
        self._start_step = self._driver.step
        self._start_schedules = self._schedules.copy()
        self._start_counts = self._scheduler_counts()
        self._start_local_samples = self._position.local_samples_read
        self._start_random = get_global_rng_state()

    def begin_step(self) -> None:
        """Call before each step, once the script has run its code for the end of the previous one."""
        if self._driver.step == self._start_step + 1:
            counts = zip(self._scheduler_counts(), self._start_counts, strict=True)
            self._advances[self._position.index == 0] = [now - before for now, before in counts]
        self._remember_start()

    def _advance_schedulers(self) -> None:
        ends_epoch = self._position.index == 0
        advances = self._advances.get(ends_epoch)
        if advances is None and ends_epoch and self._advances:  # those that have not stepped yet do so now
            advances = [advance or 1 for advance in self._advances[False]]
        if advances is None:
            return
        for index, wrapped in enumerate(self._schedules.schedulers):
            scheduler = unwrap_scheduler(wrapped)
            if isinstance(scheduler, ReduceLROnPlateau) or not hasattr(scheduler, "last_epoch"):
                continue
            for _ in range(self._start_counts[index] + advances[index] - scheduler.last_epoch):
                with warnings.catch_warnings(action="ignore"):
                    scheduler.step()

    # --- saving and loading ---

    def state_dict(self) -> dict[str, Any]:
        """Return the state. The weights and the optimizers are left out if they are those of the first worker."""
        current = get_global_rng_state()
        if self._driver.step == self._start_step:  # the order of the samples may depend on these generators too
            set_global_rng_state(self._start_random)
        try:
            return self._collect_state()
        finally:
            set_global_rng_state(current)

    def _collect_state(self) -> dict[str, Any]:
        driver = self._driver
        state: dict[str, Any] = {
            # First, because it waits for transfers that change the weights.
            "strategy": driver.dispatcher.step_hooks.state_dict(),
            "progress": driver.state_dict(),
            "scaler": {} if self._scaler is None else self._scaler.state_dict(),
            "random": get_global_rng_state(),
            "initial_schedules": self._initial_schedules,
            "schedules": self._start_schedules,
        }
        if driver.step == self._start_step:
            state["progress"]["local_samples_read"] = self._start_local_samples
        else:
            current = self._schedules.copy()
            self._advance_schedulers()
            state["schedules"] = self._schedules.copy()
            self._schedules.load(current)
        if driver.ctx.rank == 0 or self.is_sharded or not driver.dispatcher.step_hooks.has_one_model:
            state["model"] = self._model_state()
            state["optimizers"] = [optimizer_state(optimizer) for optimizer in self._optimizers]
            self._trained.accept()
            with suppress(RunError):  # only the script can create a parameter that it has added
                if (trained := self._trained.state_dict()) != self._first_trained:
                    state["parameters"] = trained
        return state

    def _model_state(self) -> dict[str, Any]:
        state = {}
        for name, value in self._model.state_dict().items():
            state[name] = local_tensor(value) if isinstance(value, Tensor) else value
            checksum = self._frozen_checksums.get(name)
            if checksum is not None and tensor_checksum(state[name]) == checksum:
                state[name] = RebuiltTensor(checksum)
        return state

    def find_problem(self, state: dict[str, Any]) -> str | None:
        """Describe a NaN in the result of `state_dict`, if it has one."""
        return HealthCheck(lambda: self._model).worker_problem(state, self._model)

    def load_state_dict(self, state: dict[str, Any], checkpoint: Path) -> None:
        """Restore a state that has the weights. Hyperparameters that the script has changed keep their new values."""
        current = self._model.state_dict()
        omitted = omitted_checksums(state["model"])
        check_same_base({name: local_tensor(current[name]) for name in omitted}, omitted, checkpoint)
        weights = {}
        for name, value in state["model"].items():
            weights[name] = current[name] if name in omitted else placed_like(value, current.get(name))
        self._model.load_state_dict(weights)
        if "parameters" in state:  # the script will skip the code that has unfrozen them
            self._trained.load_state_dict(state["parameters"])
        for optimizer, saved in zip(self._optimizers, state["optimizers"], strict=True):
            load_optimizer_state(optimizer, saved)

        driver = self._driver
        # A main node that was left alone has saved none. One that trains other parameters attaches it again.
        if state["strategy"] and not self._trained.has_changed:
            driver.dispatcher.loaded_weights.note_loaded_state()
            driver.dispatcher.step_hooks.load_state_dict(state["strategy"])
        driver.load_state_dict(state["progress"])
        self._schedules.set_live(True)
        if self._scaler is not None and state["scaler"]:
            self._scaler.load_state_dict(state["scaler"])
        set_global_rng_state(state["random"])

        schedules = state["schedules"]
        if state["initial_schedules"] is not None and self._initial_schedules is not None:
            schedules, changes = apply_changes(schedules, state["initial_schedules"], self._initial_schedules)
            if changes and driver.ctx.rank == 0:
                logger.warning("The script has changed since the checkpoint, and these apply: %s", "; ".join(changes))
        self._schedules.load(schedules)
        self._remember_start()
