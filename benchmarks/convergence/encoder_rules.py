"""Rules for training a pretrained item encoder, at equal CPU time, judged by the recall on unseen items.

`cached_gear` should adopt another rule if that beats all others at the longer budget, with a 95 % interval above zero.

All rules run in the same plain loop, on one core, with BERT-tiny and the data of `packages-recommend`. A further tenth
of the items is held out to choose the encoder's learning rate. Finished trainings are saved in build/; delete that
file after a change to a rule.
"""

from __future__ import annotations

import copy
import json
from dataclasses import asdict, dataclass
from functools import cache
from statistics import fmean
from time import process_time

import torch
from scipy.stats import ttest_ind
from torch import Tensor, nn
from torch.nn import functional as F

import geartrain as gt
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.common.seeds import TEST_SEEDS, format_mean
from geartrain.common.output_files import write_files_atomically
from geartrain.compare.tuner import TuningScore, tune_learning_rate
from geartrain.papers.gear_training.cached_gear.cache import ItemCache
from geartrain.papers.gear_training.package_recommendation import _load_dependencies
from geartrain.papers.gear_training.pretrained_encoder import encode_all_items

SAVED_RUNS = ROOT / "build/encoder-rules-runs.json"
MODEL = "google/bert_uncased_L-2_H-128_A-2"
WIDTH = 128
SHORT_SECONDS = 10
LONG_SECONDS = 30
FIRST_LEARNING_RATE = 1e-3
WARMUP_UPDATES = 5
CPU = torch.device("cpu")


class Catalog:
    """The pairs of packages and items, and the pretrained encoder, which reads 12 tokens and has no dropout."""

    def __init__(self) -> None:
        from transformers import AutoModel, AutoTokenizer

        data = _load_dependencies(10)
        self.data = data
        self.num_items = len(data.item_texts)
        uses = data.train_pairs[:, 1].bincount(minlength=self.num_items)
        self.is_tuning = (torch.arange(self.num_items) % 10 == 5) & (uses < 70)
        self.popularity = uses * ~self.is_tuning
        self.train_pairs = data.train_pairs[~self.is_tuning[data.train_pairs[:, 1]]]
        self.tuning_pairs = data.train_pairs[self.is_tuning[data.train_pairs[:, 1]]]
        self.known_pairs = data.known_pairs[~self.is_tuning[data.known_pairs[:, 1]]]

        tokenizer = AutoTokenizer.from_pretrained(MODEL)
        tokens = tokenizer(list(data.item_texts), padding=True, truncation=True, max_length=12, return_tensors="pt")
        bert = AutoModel.from_pretrained(MODEL, add_pooling_layer=False)
        # Adam would spend most of a step on the words that never occur.
        words, tokens["input_ids"] = tokens["input_ids"].unique(return_inverse=True)
        vectors = bert.get_input_embeddings().weight[words].detach()
        bert.set_input_embeddings(nn.Embedding.from_pretrained(vectors, freeze=False))
        self.encoder = gt.ItemEncoder(bert, tokens).eval()


@cache
def load_catalog() -> Catalog:
    return Catalog()


class Rule:
    """A head, an encoder and their optimizers. A subclass defines the step."""

    trains_encoder = True

    def __init__(self, catalog: Catalog, learning_rate: float) -> None:
        self.catalog = catalog
        self.encoder = copy.deepcopy(catalog.encoder)
        self.queries = nn.EmbeddingBag(int(catalog.data.package_tokens.max()) + 1, 64, padding_idx=0)
        nn.init.normal_(self.queries.weight, std=0.1)
        self.adapter = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256), nn.ReLU(), nn.Linear(256, 64))
        groups = [{"params": self.queries.parameters()}, {"params": self.adapter.parameters()}]
        self.head_optimizer = torch.optim.Adam(groups, fused=True)
        self.encoder_optimizer = torch.optim.Adam(self.encoder.parameters(), fused=True)
        self.learning_rate = learning_rate
        self.encoder_updates = 0
        self.progress = 0.0

    def start(self) -> None:
        """Prepare the first step. This counts as training time."""
        self.table = encode_all_items(self.encoder, self.catalog.num_items)

    def step(self) -> None:
        raise NotImplementedError

    @property
    def decay(self) -> float:
        return min(1.0, 2 * (1 - self.progress))

    def sample(self, size: int = 512) -> Tensor:
        return self.catalog.train_pairs[torch.randint(len(self.catalog.train_pairs), (size,))]

    def update_head(self, pairs: Tensor, encodings: Tensor) -> None:
        """Take a step with in-batch negatives. `encodings` are those of the distinct items, in ascending order."""
        _, labels, counts = pairs[:, 1].unique(return_inverse=True, return_counts=True)
        logits = self.queries(self.catalog.data.package_tokens[pairs[:, 0]]) @ self.adapter(encodings).T
        F.cross_entropy(logits + counts.log(), labels).backward()
        for group, peak in zip(self.head_optimizer.param_groups, (0.02, 0.003), strict=True):
            group["lr"] = peak * self.decay
        self.head_optimizer.step()
        self.head_optimizer.zero_grad()

    def update_encoder(self) -> None:
        self.encoder_updates += 1
        warmup = min(1.0, self.encoder_updates / WARMUP_UPDATES)
        self.encoder_optimizer.param_groups[0]["lr"] = self.learning_rate * warmup * self.decay
        self.encoder_optimizer.step()
        self.encoder_optimizer.zero_grad()

    def final_encodings(self) -> Tensor:
        if not self.trains_encoder:
            return self.table
        return encode_all_items(self.encoder, self.catalog.num_items)

    @torch.no_grad()
    def recall(self, encodings: Tensor, pairs: Tensor, prior: Tensor) -> float:
        """Return the recall at 10 among the items whose `prior` is positive."""
        items = prior.nonzero().flatten()
        packages, positions = pairs[:, 0].unique(return_inverse=True)
        scores = self.queries(self.catalog.data.package_tokens[packages]) @ self.adapter(encodings[items]).T
        best = items[(scores + prior[items].float().log()).topk(10).indices]
        return (best[positions] == pairs[:, 1:]).any(dim=1).float().mean().item()


class Frozen(Rule):
    trains_encoder = False

    def step(self) -> None:
        pairs = self.sample()
        self.update_head(pairs, self.table[pairs[:, 1].unique()])


class RandomVectors(Frozen):
    def start(self) -> None:
        self.table = torch.randn(self.catalog.num_items, WIDTH)


class FrozenThenFineTuned(Frozen):
    """Trains end to end after 30 % of the time."""

    trains_encoder = True

    def step(self) -> None:
        if self.progress < 0.3:
            super().step()
            return
        pairs = self.sample(128)
        self.update_head(pairs, self.encoder(pairs[:, 1].unique()))
        self.update_encoder()


class SummedGradients(Rule):
    """The rule of `cached_gear`, with its cache and its default options."""

    def start(self) -> None:
        self.cache = ItemCache(gt.CachedGear.ttl, gt.CachedGear.accumulate)

    def step(self) -> None:
        pairs = self.sample()
        plan = self.cache.plan_lookup(pairs[:, 1].numpy())
        if len(plan.expired) > 0:
            with torch.no_grad():
                self.cache.write_encodings(plan.expired, self.encoder(torch.from_numpy(plan.expired)))
        if len(plan.due) > 0:
            output = self.encoder(torch.from_numpy(plan.due))
            self.cache.write_encodings(plan.due, output.detach())
        items = pairs[:, 1].unique().numpy()
        encodings = self.cache.read_encodings(items, CPU).requires_grad_()
        self.update_head(pairs, encodings)
        self.cache.add_gradients(items, encodings.grad)
        if len(plan.due) > 0:
            output.backward(self.cache.take_gradients(plan.due, CPU))
            self.update_encoder()
        self.cache.end_step()


class Regression(Rule):
    """Trains the rows by row-wise Adagrad. After 15 % of the time, the encoder gets 70 % to regress onto them."""

    def start(self) -> None:
        super().start()
        self.last_output = self.table.clone()
        self.row_learning_rate = 0.3 * self.table.std(dim=0).mean().item()
        self.squares = torch.zeros(len(self.table), 1)
        self.encoder_share = 0.0
        self.encoder_started: float | None = None

    def step(self) -> None:
        if self.encoder_started is not None:
            self.encoder_share += self.progress - self.encoder_started
            self.encoder_started = None
        if self.encoder_share < 0.7 * (self.progress - 0.15):
            self.encoder_started = self.progress
            self._regress()
        else:
            self._train_rows()

    def _train_rows(self) -> None:
        pairs = self.sample()
        items = pairs[:, 1].unique()
        rows = self.table[items].requires_grad_()
        self.update_head(pairs, rows)
        self.squares[items] += rows.grad.square().mean(dim=1, keepdim=True)
        self.table[items] -= self.decay * self.row_learning_rate * rows.grad / (self.squares[items].sqrt() + 1e-12)

    def _regress(self) -> None:
        errors = (self.table - self.last_output).norm(dim=1)
        items = (errors + 1e-12).multinomial(64)
        output = self.encoder(items)
        F.mse_loss(output, self.table[items], reduction="sum").backward()
        self.update_encoder()
        self.last_output[items] = output.detach()

    def final_encodings(self) -> Tensor:
        is_known = self.catalog.popularity > 0
        return torch.where(is_known.unsqueeze(1), self.table, super().final_encodings())


REGRESSION = "regression onto trained rows"
RULES = {
    REGRESSION: Regression,
    "`cached_gear`'s rule": SummedGradients,
    "frozen, then fine-tuned": FrozenThenFineTuned,
    "frozen": Frozen,
    "random vectors": RandomVectors,
}


@dataclass(frozen=True)
class Recalls:
    """The recall at 10 of the items of training, of those that choose the learning rate, and of the unseen ones."""

    known: float
    tuning: float
    unseen: float


def train(name: str, learning_rate: float, seconds: float, seed: int) -> Recalls:
    """Train for `seconds` of CPU time. All learning rates decay to zero in the second half."""
    torch.set_num_threads(1)
    catalog = load_catalog()
    torch.manual_seed(seed)
    rule = RULES[name](catalog, learning_rate)
    start = process_time()
    rule.start()
    while rule.progress < 1:
        rule.step()
        rule.progress = (process_time() - start) / seconds
    encodings = rule.final_encodings()
    return Recalls(
        known=rule.recall(encodings, catalog.known_pairs, catalog.popularity),
        tuning=rule.recall(encodings, catalog.tuning_pairs, catalog.is_tuning),
        unseen=rule.recall(encodings, catalog.data.new_pairs, catalog.data.is_new),
    )


def saved_or_trained(name: str, learning_rate: float, seconds: float, seed: int) -> Recalls:
    saved = json.loads(SAVED_RUNS.read_text()) if SAVED_RUNS.exists() else {}
    key = f"{name}, lr {learning_rate}, {seconds} s, seed {seed}"
    if key not in saved:
        saved[key] = asdict(train(name, learning_rate, seconds, seed))
        SAVED_RUNS.parent.mkdir(exist_ok=True)
        write_files_atomically({SAVED_RUNS: json.dumps(saved).encode()})
    return Recalls(**saved[key])


def tune_rule(name: str) -> tuple[float, dict[float, float]]:
    """Return the best learning rate, and the recall of the tuning items at each one that was tried."""
    recalls = {}

    def score(lr_scale: float, time_limit: float) -> TuningScore:
        learning_rate = lr_scale * FIRST_LEARNING_RATE
        recalls[learning_rate] = saved_or_trained(name, learning_rate, SHORT_SECONDS, 0).tuning
        return TuningScore(loss=-recalls[learning_rate])

    # Runs are limited by time on this machine, so they must not compete for its cores.
    return tune_learning_rate(score, report=print) * FIRST_LEARNING_RATE, recalls


def _format_lead(values: list[float], others: list[float]) -> str:
    """Return the difference of the means, with Welch's 95 % interval."""
    interval = ttest_ind(values, others, equal_var=False).confidence_interval()
    return f"{fmean(values) - fmean(others):+.3f} ({interval.low:+.3f} to {interval.high:+.3f})"


def recall_at_equal_time(quick: bool) -> Outputs:
    """Yield the tuning, and the recalls at both budgets. Rules that do not train the encoder get only the short one."""
    if quick:
        yield Header("rule", "unseen items")
        for name in RULES:
            yield name, f"{train(name, FIRST_LEARNING_RATE, seconds=2, seed=0).unseen:.3f}"
        return

    tuned = [name for name, rule in RULES.items() if rule.trains_encoder]
    chosen = dict.fromkeys(RULES, 0.0)
    yield Header("rule", "recall of the tuning items on seed 0, by learning rate")
    for name in tuned:
        chosen[name], recalls = tune_rule(name)
        yield name, "; ".join(f"{value:g}: {recall:.3f}" for value, recall in sorted(recalls.items()))

    for seconds, names in ((LONG_SECONDS, tuned), (SHORT_SECONDS, list(RULES))):
        runs: dict[str, list[Recalls]] = {name: [] for name in names}
        for seed in TEST_SEEDS:
            for name in names:
                runs[name].append(saved_or_trained(name, chosen[name], seconds, seed))
        yield Header(f"{seconds} CPU seconds", "known items", "unseen items", "regression's lead on unseen items")
        for name in names:
            unseen = [run.unseen for run in runs[name]]
            lead = "-"
            if name != REGRESSION:
                lead = _format_lead([run.unseen for run in runs[REGRESSION]], unseen)
            yield name, format_mean([run.known for run in runs[name]]), format_mean(unseen), lead
