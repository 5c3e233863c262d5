"""A classifier with batch norm under mmengine's Runner."""

import inputs
from mmengine.evaluator import BaseMetric
from mmengine.model import BaseModel
from mmengine.runner import Runner
from torch import nn


class Classifier(BaseModel):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(3, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(16, 2)
        )

    def forward(self, images, labels, mode):
        logits = self.layers(images)
        if mode == "loss":
            return {"loss": nn.functional.cross_entropy(logits, labels)}
        return (logits.argmax(1) == labels).tolist()


class Accuracy(BaseMetric):
    def process(self, data_batch, data_samples):
        self.results += data_samples

    def compute_metrics(self, results):
        return {"accuracy": sum(results) / len(results)}


def loader_config(seed, shuffle):
    return {
        "dataset": inputs.make_samples(3, 4, 4, seed=seed),
        "batch_size": inputs.BATCH,
        "sampler": {"type": "DefaultSampler", "shuffle": shuffle},
        "collate_fn": {"type": "default_collate"},
    }


Runner(
    Classifier(),
    work_dir="out",
    train_dataloader=loader_config(0, shuffle=True),
    train_cfg={"by_epoch": True, "max_epochs": inputs.EPOCHS},
    optim_wrapper={"optimizer": {"type": "SGD", "lr": 0.01, "momentum": 0.9}},
    val_dataloader=loader_config(1, shuffle=False),
    val_cfg={},
    val_evaluator=[Accuracy()],
    randomness={"seed": 0},
    launcher="pytorch",
    resume=True,
).train()
