"""Do four narrow participants with private data beat the best of them alone?"""

from collections.abc import Sequence
from statistics import fmean

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import format_mean, tuned_metric
from geartrain.models.tasks.classification_losses import classification_loss, classification_metrics
from geartrain.models.tasks.digits import Digits
from geartrain.training.strategy_api import Batches
from geartrain.training.task.data_source import DataSource
from geartrain.training.task.sharded_batches import ShardedBatches

WIDTHS = (0.125, 0.25, 0.375, 0.5)
HIDDEN_SIZE = 256
STEPS = 400
LOCAL_BATCH = 32
NUM_TRAINING_IMAGES = 1437


class PrivateDigits(gt.Task):
    """An MLP on handwritten digits, of which each worker has its own dataset."""

    def __init__(self, datasets: Sequence[TensorDataset], width: float = 1.0) -> None:
        size = round(width * HIDDEN_SIZE)
        super().__init__(
            model=lambda: nn.Sequential(
                nn.Flatten(), nn.Linear(64, size), nn.ReLU(), nn.Linear(size, size), nn.ReLU(), nn.Linear(size, 10)
            ),
            train_data=datasets[0],
            eval_data=TensorDataset(*next(Digits().eval_batches()).data),
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
        )
        self.datasets = datasets

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        source = DataSource.from_tensors(*self.datasets[rank].tensors)
        return ShardedBatches(source, rank=0, num_workers=1, batch=batch // num_workers, seed=seed)


def accuracy(quick: bool) -> Outputs:
    images, labels = Digits().example_batch(NUM_TRAINING_IMAGES).data
    unequal = f"msfusion:width={'+'.join(map(str, WIDTHS))}"
    no_contrast = {"unequal widths, `contrastive_weight=0.0`": f"{unequal},contrastive_weight=0.0"}
    splits = [
        ("random", torch.arange(len(labels)), {"unequal widths": unequal, "four of width 0.5": "msfusion"}),
        ("by label", labels.argsort(stable=True), {"unequal widths": unequal, **no_contrast}),
    ]

    def train(task: gt.Task, strategy: str, workers: int) -> list[float]:
        return tuned_metric(task, strategy, workers=workers, batch=workers * LOCAL_BATCH, steps=1 if quick else STEPS)[
            1
        ]

    yield Header("data split", "training", "test accuracy")
    for split, order, strategies in splits[:1] if quick else splits:
        datasets = [TensorDataset(images[rows], labels[rows]) for rows in order.chunk(len(WIDTHS))]
        alone = [train(PrivateDigits([data], width), "single", 1) for data, width in zip(datasets, WIDTHS, strict=True)]
        yield split, "best participant alone", format_mean(max(alone, key=fmean))
        for label, strategy in strategies.items():
            yield split, label, format_mean(train(PrivateDigits(datasets), strategy, len(WIDTHS)))
