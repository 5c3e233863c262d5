"""`auto` for `train` in an elastic job. It neither traces nor measures anything before the first step."""

from __future__ import annotations

from functools import partial

import torch

from geartrain.auto import rule
from geartrain.auto.adaptive import AdaptiveHooks, exchange_of
from geartrain.auto.choice import parse_choice, single_as_ddp
from geartrain.auto.hardware import device_memory
from geartrain.auto.limits import can_look_ahead
from geartrain.auto.strategy import Auto
from geartrain.checkpoint.files import CheckpointMetadata
from geartrain.common.errors import StrategyError
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import min_replica_bytes
from geartrain.core.task.model_cache import cached_meta_model
from geartrain.network.invite import Invite
from geartrain.runtime.launch.launch import current_launch
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.run.backend import Resolution
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun

_STATE_PER_TRAINED_WEIGHT = 3  # its gradient and two moments
_MAX_STATE_FRACTION = 0.8  # of a device; the rest is for the activations of a small micro-batch


def choose_for_elastic_run(
    run: BaseRun, options: RunOptions, task: Task, checkpoint: CheckpointMetadata | None, elastic: ElasticConfig
) -> Resolution:
    """Return this node's layout, and the hooks that choose the exchange. Under a launcher, all processes call this.

    Raises:
        StrategyError: If the checkpoint has a layout that an elastic job cannot continue.
    """
    auto = run.strategy
    assert isinstance(auto, Auto), "no other strategy chooses"
    if checkpoint is not None:
        strategy = single_as_ddp(parse_choice(checkpoint.run.get("strategy")))
    elif run.workers == 1:
        strategy = rule.EXACT
    elif elastic.is_main:
        strategy = _layout_that_fits(run, options, task)
    else:
        strategy = _layout_of_job(elastic)
    if exchange_of(strategy) is None:
        raise StrategyError(f"an elastic job cannot continue a training with {strategy}; resume it without joining one")

    create_adapter = partial(
        AdaptiveHooks,
        chooser=str(auto),
        first=strategy,
        exact=auto.exact,
        allows_look_ahead=task.after_step is None or can_look_ahead(cached_meta_model(task), task),
    )
    choice = {"Chose": f"{strategy}: the job changes its exchange as its nodes and links require"}
    return Resolution(strategy=strategy, choice=choice, create_adapter=create_adapter)


def _layout_that_fits(run: BaseRun, options: RunOptions, task: Task) -> Strategy:
    """Shard the model within this node if a device cannot hold its state. The loop itself limits the activations."""
    trained_bytes = sum(parameter.nbytes for parameter in trainable_parameters(cached_meta_model(task)))
    state_bytes = min_replica_bytes(task) + _STATE_PER_TRAINED_WEIGHT * trained_bytes
    device = torch.device(select_device(options.device, run.workers))
    memory = min(current_launch().all_gather(device_memory(device, run.workers)))
    if state_bytes <= _MAX_STATE_FRACTION * memory or task.quantized:
        return rule.EXACT
    return Parallel(dp_shard=run.workers, replicate=rule.EXACT)


def _layout_of_job(elastic: ElasticConfig) -> Strategy:
    from geartrain.elastic.lookup import look_up_job  # other runs need no NATS client

    job = current_launch().on_rank_zero(lambda: look_up_job(Invite.load(elastic.invite), elastic.timeout))
    strategy = parse_choice(job.strategy)
    return strategy if strategy.splits_model else rule.EXACT
