"""How a fixed set of workers divides a task's batches: in parts after the split test, or else in whole micro-batches.

The whole micro-batches are those of one worker with the same `num_microbatches`, so both train the same model.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from pydantic import TypeAdapter

from geartrain.common.errors import ConfigurationError
from geartrain.common.sharing import Division, Sharing
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.sharing import BY_SAMPLES, MIN_TESTED_SAMPLES, declared_sharing, fixed_sharing
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Worker
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.trainer.loop.settings import TrainingSettings


def find_sharing(
    launch: LaunchedJob, task: Task, strategy: Strategy, workers: int, batch: int, device: str | None
) -> Sharing:
    """Return `fixed_sharing`, if `strategy` divides a batch at all. All processes call this, and the first tests."""
    _, num_shards = strategy.data_shard(0, workers)
    if batch == 1 or (num_shards == 1 and not strategy.may_use_microbatches(workers)):
        return BY_SAMPLES
    if known := declared_sharing(task) or task.tested_sharing:
        return known
    limit = min(batch, max(MIN_TESTED_SAMPLES, pass_size(strategy, workers, batch)))
    holds_model = not strategy.splits_model and strategy.name != "auto"
    sharing = on_first_process(launch, lambda: fixed_sharing(task, limit, device if holds_model else None))
    object.__setattr__(task, "tested_sharing", sharing)  # a subclass may be frozen
    return sharing


def pass_size(strategy: Strategy, workers: int, batch: int) -> int:
    """Return the most samples that one of `workers` computes at once, if their shares are equal."""
    _, num_shards = strategy.data_shard(0, workers)
    return math.ceil(batch / (num_shards * (strategy.num_microbatches or 1)))


def on_first_process(launch: LaunchedJob, test: Callable[[], Sharing]) -> Sharing:
    """Run `test` in the first process, and return its result in all. A plain message would lose the enums."""
    adapter = TypeAdapter(Sharing)
    return adapter.validate_json(launch.on_rank_zero(lambda: adapter.dump_json(test()).decode()))


def check_can_divide(training: TrainingSettings, num_workers: int, *, has_equal_shares: bool) -> None:
    """Raise `ConfigurationError` if the workers would get parts of a micro-batch that must stay whole."""
    num_shards = _num_shards_of_whole_microbatches(training, num_workers)
    count = training.strategy.num_microbatches or 1
    if num_shards is not None and (count % num_shards or training.batch % count or not has_equal_shares):
        raise _coupled_loss_error(training, num_shards)


def keep_microbatches_whole(training: TrainingSettings, num_workers: int, worker: Worker) -> list[str]:
    """Give `worker` its part of the micro-batches, if they must stay whole. Return a note on that."""
    num_shards = _num_shards_of_whole_microbatches(training, num_workers)
    if num_shards is None:
        return []
    if not isinstance(worker, HookedWorker) or worker.fixed_num_microbatches is not None:
        raise _coupled_loss_error(training, num_shards)
    count = training.strategy.num_microbatches or 1
    size = training.batch // count
    worker.microbatch_sizes = [size] * (count // num_shards)
    return [f"{training.sharing.reason}, so the workers shared {count} whole micro-batches of {size} samples"]


def _num_shards_of_whole_microbatches(training: TrainingSettings, num_workers: int) -> int | None:
    _, num_shards = training.strategy.data_shard(0, num_workers)
    return None if num_shards == 1 or training.sharing.division is Division.PARTS else num_shards


def _coupled_loss_error(training: TrainingSettings, num_shards: int) -> ConfigurationError:
    return ConfigurationError(
        f"{training.sharing.reason}, so {num_shards} workers could train another model than one.\n"
        "  give Task(coupled_loss=False) to let each compute the loss of its own samples; or share whole micro-batches "
        f"equally, as with ddp:num_microbatches={num_shards} and a batch that is a multiple of {num_shards}"
    )
