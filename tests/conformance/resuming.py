"""Trains with checkpoints, and describes a run for comparison with its resumed copy."""

from dataclasses import replace

from torch import nn

from geartrain.checkpoint.files import merge_earlier_logs, read_checkpoint_metadata
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.harness import CLUSTER, op_without_id, with_resolved_strategy
from tests.conformance.tasks import CurveFitTask

ENGINE = SimulatedEngine(Roofline())
JITTERY = CLUSTER.model_copy(update={"overrides": Overrides(nodes=(NodeOverride(node="all", jitter=0.2),))})


class DropoutTask(CurveFitTask):
    """Draws random numbers in every step."""

    def build_model(self, seed):
        model = super().build_model(seed)
        return nn.Sequential(model[0], nn.Dropout(0.2), *model[1:])

    def split_points(self):
        return ("0", "1", "2", "3")


def train(text, folder, steps, *, workers, resume=None, engine=ENGINE, task=None, every=2):
    strategy, saved = parse(text), read_checkpoint_metadata(resume) if resume else None
    main = Trainer(
        strategy=strategy,
        task=task or CurveFitTask(),
        steps=steps,
        batch=12,
        checkpoints=CheckpointConfig(folder=folder, every=every, resume=resume),
    )
    services = strategy.roles(workers).services
    main = with_resolved_strategy(main, JITTERY, workers)
    return merge_earlier_logs(engine.run(main, JITTERY, workers=workers, services=services), saved)[0]


def history(record):
    """Return the results, timings, ops (without ids) and link traffic of a run, for exact comparison."""
    kept = [result and replace(result, resumed_from_step=None) for result in record.results]
    ranks = [(rank.total, rank.steps) for rank in compute_run_time_breakdown(record).ranks]
    ops = [sorted(map(op_without_id, log.ops)) for log in record.logs]
    return kept, ranks, ops, record.link_bytes
