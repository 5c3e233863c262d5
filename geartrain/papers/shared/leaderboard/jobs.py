"""The leaderboard's jobs and networks. They were fixed before any method but exact training had run on them.

Only `exact_only_networks` came later, to save CPU time, when local SGD alone had trained the transformer.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

CLUSTERS_FOLDER = Path(__file__).parent / "clusters"

TUNING_SEED = 0
SEEDS = (1, 2, 3)
TRIALS_PER_NETWORK = 4
"""The trainings with which one method is tuned on one job, for each network. The networks pool them."""

MAX_STEPS_FACTOR = 4
"""Each of these ends after this many times the steps of exact training with its batch size."""


@dataclass(frozen=True)
class NamedNetwork:
    """A cluster, as a preset's name or a file of `CLUSTERS_FOLDER`.

    Attributes:
        name: Heads a column.
        phrase: Follows the name of a job in a sentence.
    """

    name: str
    phrase: str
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


# The slowest comes first, because its tuning moves furthest from the defaults.
CPU_NETWORKS = (
    NamedNetwork("20 Mbit/s", "at 20 Mbit/s", "cpu-slow.toml"),
    NamedNetwork("200 Mbit/s", "on two machines at 200 Mbit/s", "cpu-pairs.toml"),
    NamedNetwork("10 Gbit/s", "at 10 Gbit/s", "cpu-fast.toml"),
    NamedNetwork("straggler", "with a straggler", "cpu-straggler.toml"),
)
GPU_NETWORKS = (
    NamedNetwork("two regions", "across two regions", "dtfm-worldwide"),
    NamedNetwork("10 Gbit/s", "at 10 Gbit/s", "ethernet-10g"),
    NamedNetwork("two servers", "on two servers", "v100x8-25g"),
    NamedNetwork("100 Gbit/s", "at 100 Gbit/s", "ethernet-100g"),
    NamedNetwork("straggler", "with a straggler", "gpu-straggler.toml"),
)


@dataclass(frozen=True, kw_only=True)
class TrainedJob:
    """A task that simulated workers train until it has a quality.

    Attributes:
        target: A value of the task's main metric, which exact training reaches in about a quarter of `max_steps`.
        batches: The global batch sizes to choose from, in rising order.
        first_batch: The one for which the task was written.
        exact_only_networks: Those that methods which change learning skip, since each needs trainings of its own.
    """

    name: str
    phrase: str
    task: str
    target: float
    metric: str
    batches: tuple[int, ...]
    first_batch: int
    max_steps: int
    workers: int = 4
    networks: tuple[NamedNetwork, ...] = CPU_NETWORKS
    exact_only_networks: tuple[NamedNetwork, ...] = ()

    @property
    def num_trials(self) -> int:
        """The trainings with which one method is tuned, for all networks together."""
        return TRIALS_PER_NETWORK * len(self.networks)

    def for_inexact_methods(self) -> TrainedJob:
        """Return the job with only the networks on which methods that change learning run."""
        networks = tuple(network for network in self.networks if network not in self.exact_only_networks)
        return replace(self, networks=networks, exact_only_networks=())


@dataclass(frozen=True, kw_only=True)
class PredictedJob:
    """A full-size model whose step is predicted. That ranks only methods which learn the same.

    Attributes:
        has_tables: Whether it consists mostly of embedding tables. People shard those, since DDP would send them whole.
    """

    name: str
    phrase: str
    workload: str
    batch: int
    has_tables: bool = False
    workers: int = 16
    networks: tuple[NamedNetwork, ...] = GPU_NETWORKS


Job = TrainedJob | PredictedJob

TRAINED_JOBS = (
    TrainedJob(
        name="CNN",
        phrase="the small CNN",
        task="fashion-mnist:decay_steps=1000",
        target=0.85,
        metric="accuracy",
        batches=(32, 64, 128, 256, 512, 1024),
        first_batch=128,
        max_steps=1000,
    ),
    TrainedJob(
        name="transformer",
        phrase="the small transformer",
        task="text:decay_steps=1000",
        target=3.5,
        metric="bits per byte",
        batches=(8, 16, 32, 64, 128, 256),
        first_batch=32,
        max_steps=1000,
        # The costliest job keeps the two conditions that such methods are made for: slow links, and a straggler.
        exact_only_networks=(CPU_NETWORKS[1], CPU_NETWORKS[2]),
    ),
    TrainedJob(
        name="recommender",
        phrase="the recommender",
        task="packages-recommend",
        target=0.46,
        metric="recall at 10",
        batches=(4, 8, 16, 32, 64),
        first_batch=8,
        max_steps=500,
    ),
)
PREDICTED_JOBS = (
    PredictedJob(name="ResNet-50", phrase="ResNet-50", workload="resnet50", batch=16 * 32),
    PredictedJob(name="VGG-16", phrase="VGG-16", workload="vgg16", batch=16 * 32),
    PredictedJob(name="BERT-large", phrase="BERT-large", workload="bert-large", batch=16 * 16),
    PredictedJob(name="GPT-2 XL", phrase="GPT-2 XL", workload="gpt2-xl", batch=16 * 4),
    PredictedJob(name="DLRM", phrase="DLRM", workload="dlrm", batch=16 * 512, has_tables=True),
)
JOBS: tuple[Job, ...] = (*TRAINED_JOBS, *PREDICTED_JOBS)
