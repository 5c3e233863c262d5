"""Continues a main node with several workers without the other nodes, after an error in one of our hooks.

    the error    the worker interrupts the others, which then fail in their next exchange or decision
    `settle`     the workers meet. If all are at the same point, they go on with `ddp` among themselves

A worker that has died, is a step ahead, or waits in one of the script's collectives does not meet the others there.
The error is then raised after all.
"""

from __future__ import annotations

import math

from geartrain.attach.alone import release_other_machines, say_why_alone
from geartrain.attach.fallback import Fallback
from geartrain.attach.shield import Shield
from geartrain.attach.steps import StepDriver
from geartrain.attach.wrappers.detection import is_sharded
from geartrain.common.errors import describe_error
from geartrain.common.torch_compat.optimizer_steps import tensor_norms
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.strategies.data_parallel.ddp import DDP

_REPLICA_TOLERANCE = 1e-5  # different GPUs may round an update differently


def choose_shield(driver: StepDriver) -> Shield:
    """Return the one for a main node that may train alone. Several workers can only if each has the whole model."""
    if driver.ctx.num_workers == 1:
        return Fallback(driver)
    has_replicas = driver.dispatcher.step_hooks.has_one_model and not is_sharded(driver.progress.model)
    return WorkersFallback(driver) if has_replicas and driver.ctx.elastic is not None else Shield()


class WorkersFallback(Fallback):
    """The shield of each worker of such a node."""

    def __init__(self, driver: StepDriver) -> None:
        super().__init__(driver)
        assert driver.ctx.elastic is not None, "the loop has joined a job"
        self._node = driver.ctx.elastic

    def _announce(self, *, is_void: bool) -> None:
        self._node.interrupt_workers(describe_error(self._error), aborts_round=is_void)

    def _leave(self, *, is_void: bool) -> None:
        dispatcher = self._dispatcher
        progress = self._progress
        dispatcher.shield = Shield()  # the workers need the hooks, so all further errors remain errors
        is_synced = progress.open_step is not None and not (is_void or progress.is_step_taken)
        self._apply_last_mean()
        norm = float(tensor_norms([parameter.detach() for parameter in dispatcher.parameters]).norm())
        point = [progress.step, is_void, is_synced]
        met = self._node.meet_workers([point, norm])
        if not met or not all(
            other == point and math.isclose(other_norm, norm, rel_tol=_REPLICA_TOLERANCE) for other, other_norm in met
        ):
            raise self._error

        say_why_alone(self._error, progress.step)
        release_other_machines()
        self._driver.continue_alone()
        parameters = dict.fromkeys([*dispatcher.parameters, *trainable_parameters(self._model)])
        dispatcher.replace_strategy(DDP(), list(parameters))
        dispatcher.forget_step(is_synced=is_synced)
