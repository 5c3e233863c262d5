"""Do four narrow participants with private data beat the best of them alone?"""

from collections.abc import Sequence

import torch
from torch import nn
from torch.utils.data import TensorDataset
from tuned_metric import print_tuned_metric

import geartrain as gt
from geartrain.models.tasks.classification import classification_loss, classification_metrics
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


def main() -> None:
    images, labels = Digits().example_batch(NUM_TRAINING_IMAGES).data
    unequal = f"msfusion:width={'+'.join(map(str, WIDTHS))}"
    splits = [
        ("random", torch.arange(len(labels)), [unequal, "msfusion"]),
        ("by label", labels.argsort(stable=True), [unequal, f"{unequal},contrastive_weight=0.0"]),
    ]
    for split, order, strategies in splits:
        datasets = [TensorDataset(images[rows], labels[rows]) for rows in order.chunk(len(WIDTHS))]
        for dataset, width in zip(datasets, WIDTHS, strict=True):
            alone = PrivateDigits([dataset], width)
            print_tuned_metric(
                f"{split} | width {width} alone", alone, "single", workers=1, batch=LOCAL_BATCH, steps=STEPS
            )
        for strategy in strategies:
            task = PrivateDigits(datasets)
            print_tuned_metric(f"{split} | `{strategy}`", task, strategy, workers=4, batch=4 * LOCAL_BATCH, steps=STEPS)


if __name__ == "__main__":
    main()
