"""`SpikingTask`: classification of spike trains with a spiking neural network."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import TensorDataset

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import TaskError
from geartrain.common.resource_limits import check_int_range
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.kind import TaskKind
from geartrain.core.task.rng import fork_rng
from geartrain.papers.manycore_snn.network import LIFNeuron, SpikingNetwork
from geartrain.tasks.classification_losses import classification_loss, classification_metrics

SPIKING_TASKS = TaskKind(
    description="a spiking task",
    example="spiking or a geartrain.SpikingTask",
    strategies=("manycore_snn", "ddp"),
    exclusive=False,
)

_NUM_INITIALIZATION_SAMPLES = 16


class SpikingTask(Task):
    """Classify spike trains with fully connected layers of leaky integrate-and-fire neurons.

        task = gt.SpikingTask(TensorDataset(spikes, labels), num_classes=10, hidden_sizes=(512, 128))

    `manycore_snn` splits the neurons across workers. General strategies, such as `ddp`, train the dense network.

    Args:
        train_data: A dataset of `(spikes, label)`, or a function that returns one. `spikes` has shape
            `(time, channels)`, and holds booleans, event counts or currents. Labels are integers from 0.
        num_classes: The number of classes.
        eval_data: Held-out data in the same form.
        hidden_sizes: The number of neurons in each spiking layer.
        neuron: The neuron model. Default: `LIFNeuron()`.
        optimizer: Maps the model to its optimizer. Default: Adam with learning rate 0.003.
        options: Further arguments of `Task`, such as `collate_fn`, `lr_scheduler` and `max_grad_norm`.

    Raises:
        TaskError: If the samples do not have this form.
    """

    name = "spiking-network"
    kind = SPIKING_TASKS

    def __init__(
        self,
        train_data: Any,
        *,
        num_classes: int,
        eval_data: Any = None,
        hidden_sizes: Sequence[int] = (256, 256),
        neuron: LIFNeuron | None = None,
        optimizer: Callable[[Any], Optimizer] = lambda model: torch.optim.Adam(model.parameters(), lr=0.003),
        **options: Any,
    ) -> None:
        check_int_range("num_classes", num_classes, minimum=2)
        if min(hidden_sizes, default=0) < 1:
            raise TaskError(f"hidden_sizes is {hidden_sizes}; give at least one layer, each with at least one neuron")
        example = _load_example_spikes("train_data", train_data, options.get("collate_fn"), num_classes)
        sizes = (example.shape[2], *hidden_sizes, num_classes)
        if eval_data is not None:
            channels = _load_example_spikes("eval_data", eval_data, options.get("collate_fn"), num_classes).shape[2]
            if channels != sizes[0]:
                raise TaskError(f"eval_data has {channels} channels; give {sizes[0]}, as in train_data")
            options.setdefault("metrics", classification_metrics)
        options.setdefault("loss", classification_loss)
        super().__init__(
            model=lambda: _build_initialized_network(sizes, neuron or LIFNeuron(), example),
            train_data=train_data,
            eval_data=eval_data,
            optimizer=optimizer,
            **options,
        )


def _build_initialized_network(sizes: Sequence[int], neuron: LIFNeuron, example: Tensor) -> SpikingNetwork:
    network = SpikingNetwork(sizes, neuron).to(torch.promote_types(example.dtype, torch.float32))
    if not network.readout.weight.is_meta:
        with untimed():
            network.scale_initial_weights(example)
    return network


def _load_example_spikes(argument: str, data: Any, collate_fn: Any, num_classes: int) -> Tensor:
    """Validate the first samples of a dataset and return their spikes, of shape `(samples, time, channels)`."""
    source = DataSource(data, collate_fn, task_argument_name=argument)
    try:
        with fork_rng(0):
            batch = next(source.unshuffled_batches(_NUM_INITIALIZATION_SAMPLES))
    except RuntimeError as error:
        raise TaskError(f"cannot batch {argument}: {error}\n  if lengths vary, give a collate_fn that pads") from error
    if not batch.is_pair or batch.inputs.dim() != 3 or batch.targets.shape != batch.inputs.shape[:1]:
        raise TaskError(
            f"a batch of {argument} has shapes {[tuple(shape) for shape in batch.shapes]}; "
            "give spikes of shape (batch, time, channels) and labels of shape (batch,)"
        )
    if not batch.inputs.any():
        raise TaskError(f"the first {batch.num_samples} samples of {argument} have no spikes; check their encoding")
    labels = source.dataset.tensors[1] if isinstance(source.dataset, TensorDataset) else batch.targets
    if batch.targets.dtype != torch.long or labels.min() < 0 or labels.max() >= num_classes:
        raise TaskError(
            f"{argument} has {labels.dtype} labels from {labels.min()} to {labels.max()}; "
            f"give int64 labels from 0 to {num_classes - 1}"
        )
    return batch.inputs
