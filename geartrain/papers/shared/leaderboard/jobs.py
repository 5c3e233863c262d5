"""The leaderboard's jobs and networks. They were fixed before any method but exact training had run on them."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

CLUSTERS_FOLDER = Path(__file__).parent / "clusters"

TUNING_SEED = 0
SEEDS = (1, 2, 3)

ModelFamily = Literal["CNN", "transformer", "item encoder", "embedding tables"]
"""It decides which rows a job's table has. That changes no cell, so it is not in the `repr` that fingerprints use."""

DENSE_FAMILIES: tuple[ModelFamily, ...] = ("CNN", "transformer", "item encoder")


@dataclass(frozen=True)
class NamedNetwork:
    """A cluster, as a preset's name or a file of `CLUSTERS_FOLDER`."""

    name: str
    source: str

    @property
    def is_file(self) -> bool:
        """Whether the cluster is one of our files, and not a preset."""
        return self.source.endswith(".toml")

    @property
    def cluster(self) -> str:
        """The cluster, as `compare` and `predict` take it."""
        if self.is_file:
            return str(CLUSTERS_FOLDER / self.source)
        return self.source

    @property
    def definition(self) -> str:
        """The content of the cluster's file, or the name of its preset."""
        if self.is_file:
            return Path(self.cluster).read_text(encoding="utf-8-sig")
        return self.source


CPU_NETWORKS = (
    NamedNetwork("20 Mbit/s", "cpu-slow.toml"),
    NamedNetwork("10 Gbit/s", "cpu-fast.toml"),
    NamedNetwork("straggler", "cpu-straggler.toml"),
)
GPU_NETWORKS = (
    NamedNetwork("two regions", "dtfm-worldwide"),
    NamedNetwork("10 Gbit/s", "ethernet-10g"),
    NamedNetwork("two nodes", "v100x8-25g"),
    NamedNetwork("100 Gbit/s", "ethernet-100g"),
    NamedNetwork("straggler", "gpu-straggler.toml"),
)


@dataclass(frozen=True, kw_only=True)
class TrainedJob:
    """A task that simulated workers train until it has a quality.

    Attributes:
        target: A value of the task's main metric, which exact training reaches in about a quarter of `max_steps`.
        batch: The global batch size for which the task was written.
    """

    name: str
    family: ModelFamily = field(repr=False)
    task: str
    target: float
    metric: str
    batch: int
    max_steps: int
    workers: int = 4
    networks: tuple[NamedNetwork, ...] = CPU_NETWORKS


@dataclass(frozen=True, kw_only=True)
class PredictedJob:
    """A full-size model whose step is predicted. That ranks only methods which learn the same.

    Attributes:
        has_tables: Whether it consists mostly of embedding tables. People shard those, since DDP would send them whole.
    """

    name: str
    family: ModelFamily = field(repr=False)
    workload: str
    batch: int
    has_tables: bool = False
    workers: int = 16
    networks: tuple[NamedNetwork, ...] = GPU_NETWORKS


Job = TrainedJob | PredictedJob

TRAINED_JOBS = (
    TrainedJob(
        name="CNN",
        family="CNN",
        task="fashion-mnist:decay_steps=1000",
        target=0.85,
        metric="accuracy",
        batch=128,
        max_steps=1000,
    ),
    TrainedJob(
        name="transformer",
        family="transformer",
        task="text:decay_steps=1000",
        target=3.5,
        metric="bits per byte",
        batch=32,
        max_steps=1000,
    ),
    TrainedJob(
        name="recommender",
        family="item encoder",
        task="packages-recommend",
        target=0.46,
        metric="recall at 10",
        batch=8,
        max_steps=500,
    ),
)
PREDICTED_JOBS = (
    PredictedJob(name="ResNet-50", family="CNN", workload="resnet50", batch=16 * 32),
    PredictedJob(name="VGG-16", family="CNN", workload="vgg16", batch=16 * 32),
    PredictedJob(name="BERT-large", family="transformer", workload="bert-large", batch=16 * 16),
    PredictedJob(name="GPT-2 XL", family="transformer", workload="gpt2-xl", batch=16 * 4),
    PredictedJob(name="DLRM", family="embedding tables", workload="dlrm", batch=16 * 512, has_tables=True),
)
JOBS: tuple[Job, ...] = (*TRAINED_JOBS, *PREDICTED_JOBS)
