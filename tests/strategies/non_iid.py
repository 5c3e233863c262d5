"""A helper that trains a task on several simulated workers, whose data may differ."""

from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")


def train(text, task, *, workers=4, steps=120, batch=64):
    """Return worker 0's metrics and the mean loss over all workers in each step."""
    training = Trainer(strategy=parse(text), task=task, steps=steps, batch=batch)
    results = SimulatedEngine().run(training, CLUSTER, workers=workers).results
    losses = [sum(step) / workers for step in zip(*(result.losses for result in results), strict=True)]
    return results[0].metrics, losses
