"""Any combination of the options of `ddp` or `local_sgd` is refused with its reason, or obeys four laws.

It equals plain PyTorch, resumes exactly, sends the bytes that its cost says, and keeps NCCL's ordering.
"""

import math
import re
from collections import defaultdict
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
import torch
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from torch import nn

from geartrain.comm.codecs.low_rank import LowRank
from geartrain.comm.codecs.qsgd import QSGDCodec
from geartrain.comm.codecs.random_k import RandomK
from geartrain.comm.codecs.terngrad import SharedTernGradCodec, TernGradCodec
from geartrain.common.errors import IncompatibleComponents, StrategyError
from geartrain.compare.conformance.checks import ConformanceSuite
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.gpu_runs import nccl_threads, run_on_cpu_and_gpus, run_train
from tests.conformance.harness import CLUSTER, StepRunner, predicted_traffic, run, sent_per_step
from tests.docs.pages import PAGES
from tests.fake_cuda.nccl import unmatched_messages
from tests.strategies import plain_combinations as plain

WIDTH = 5

DEFAULTS = {
    "codec": "none",
    "density": 0.01,
    "levels": 7,
    "block_size": 1,
    "exchange": "auto",
    "aggregator": "mean",
    "momentum_correction": False,
    "period": 1,
    "warmup": 0,
    "fragments": 1,
    "delay": 0,
    "merge": "displacement",
    "local_weight": 0.0,
    "outer_optimizer": "sgd",
    "outer_lr": None,
    "outer_momentum": None,
    "weights": "samples",
}
GRADIENT_PRESETS = {
    "ddp": {},
    "top_k": {"codec": "top_k"},
    "gtop_k": {"codec": "top_k", "exchange": "gtopk_tree"},
    "powersgd": {"codec": "low_rank"},
    "qsgd": {"codec": "qsgd", "exchange": "all_gather"},
    "terngrad": {"codec": "terngrad_shared"},
    "sign_sgd": {"codec": "scaled_sign", "momentum_correction": None},
}
LOCAL_PRESETS = {
    "local_sgd": {},
    "diloco": {"outer_optimizer": "nesterov"},
    "streaming_diloco": {"outer_optimizer": "nesterov", "delay": 1, "merge": "blend", "local_weight": 0.5},
    "cocod_sgd": {"delay": None},
    "fedavg": {"exchange": "server"},
    "dasgd": {"delay": 1, "merge": "blend", "local_weight": 0.25},
}
CODECS = {
    "int8": {"block_size": 8},
    "top_k": {"density": 0.3},
    "none": {},
    "int4": {"block_size": 4},
    "low_rank": {"rank": 1},
    "random_k": {"density": 0.5},
    "qsgd": {"block_size": 8},
    "fp16": {},
    "bf16": {},
    "terngrad": {},
    "terngrad_shared": {},
    "scaled_sign": {},
    "sign": {},
}
"""Each codec, with settings that suit a tiny model."""
SUMMABLE = {"none", "fp16", "bf16", "random_k", "low_rank", "terngrad_shared"}
BLOCKWISE = {"none", "fp16", "bf16", "int8", "int4", "qsgd"}
WITHOUT_RESIDUAL = {"none", "qsgd", "terngrad", "terngrad_shared", "sign"}
ALL_REDUCES = ["native", "ring", "tree", "halving_doubling", "recursive_doubling", "hierarchical"]


@dataclass(frozen=True)
class Combination:
    """A strategy with the options that it is given, each worker's batch size, and where to stop and to resume."""

    name: str
    given: dict
    sizes: tuple[int, ...]
    steps: int
    resume_at: int

    @property
    def text(self):
        values = {key: str(value).lower() if isinstance(value, bool) else value for key, value in self.given.items()}
        return f"{self.name}:" + ",".join(f"{key}={value}" for key, value in values.items())

    @property
    def options(self):
        """All options, with the defaults that the docstrings state."""
        options = SimpleNamespace(**DEFAULTS | (GRADIENT_PRESETS | LOCAL_PRESETS)[self.name] | self.given)
        needs_feedback = options.codec in ("top_k", "low_rank", "scaled_sign")
        options.error_feedback = self.given.get("error_feedback", needs_feedback)
        options.rotates = options.codec == "int4" and self.name in GRADIENT_PRESETS and not options.error_feedback
        options.looks_ahead = self.name == "ddp"
        if options.momentum_correction is None:
            options.momentum_correction = options.error_feedback and not options.delay
        if options.delay is None:
            options.delay = options.period // options.fragments
        if options.exchange == "auto":
            if options.codec in SUMMABLE and options.aggregator == "mean":
                options.exchange = "native"
            elif options.rotates and options.aggregator == "mean" and len(self.sizes) == 2:
                options.exchange = "all_gather"
            elif options.codec in BLOCKWISE and not (options.error_feedback and options.aggregator == "median"):
                options.exchange = "all_to_all"
            else:
                options.exchange = "all_gather"
        return options


@st.composite
def combinations(draw, presets, longest_period=5):
    rng = draw(
        st.randoms(use_true_random=True)
    )  # Hypothesis's own choices would leave most options at their first value
    name = rng.choice([*presets, next(iter(presets))])
    codec = presets[name].get("codec") or rng.choice(list(CODECS))
    chosen = {"codec": codec, **CODECS[codec]}

    def maybe(option, probability, values):
        if rng.random() < probability:
            chosen[option] = rng.choice(values)

    fitting = ["server", *ALL_REDUCES] if codec in SUMMABLE else ["server"]
    if codec in BLOCKWISE:
        fitting.append("all_to_all")
    if codec == "top_k":
        fitting.append("gtopk_tree")
    if codec != "low_rank":
        fitting.append("all_gather")
    maybe("exchange", 0.4, fitting)
    maybe("exchange", 0.06, [*ALL_REDUCES, "all_to_all", "all_gather", "gtopk_tree"])
    maybe("error_feedback", 0.1 if codec in WITHOUT_RESIDUAL else 0.5, [True, True, False])
    only_sums = codec in ("top_k", "low_rank") or chosen.get("exchange") in ALL_REDUCES
    maybe("aggregator", 0.03 if only_sums else 0.25, ["median"])
    maybe("num_microbatches", 0.3, [2])
    maybe("activation_checkpoint", 0.2, ["full", "selective"])
    if presets is GRADIENT_PRESETS:
        chosen["bucket_size"] = rng.choice(["none", "1B"])
        maybe("overlap", 0.3, [False])
        if "overlap" not in chosen:
            maybe("delay", 0.3, [1])
        sends_late = codec in ("top_k", "scaled_sign") and chosen.get("error_feedback", True)
        maybe("momentum_correction", 0.3 if sends_late else 0.02, [True])
    else:
        chosen["period"] = rng.randint(1, longest_period)
        chosen["fragments"] = min(rng.choice([1, 1, 2, 3]), chosen["period"])
        maybe("delay", 0.7, range(chosen["period"] // chosen["fragments"] + 1))
        maybe("delay", 0.03, [chosen["period"] + 1])
        maybe("warmup", 0.3, range(1, longest_period // 2 + 1))
        maybe("merge", 0.4, ["blend", "displacement"])
        maybe("local_weight", 0.4, [0.0, 0.3])
        maybe("outer_optimizer", 0.4, ["sgd", "nesterov", "adam"])
        maybe("outer_lr", 0.3, [0.5])
        maybe("outer_momentum", 0.3, [0.6])
        maybe("weights", 0.2, ["equal"])
    sizes = tuple(rng.randint(2, 4) for _ in range(rng.randint(2, 5)))
    steps = chosen.get("warmup", 0) + 2 * chosen.get("period", 1) + rng.randint(1, 3)
    return Combination(name, chosen, sizes, steps, resume_at=rng.randint(1, steps - 1))


def for_each(strategy, count, check):
    """Call `check` with `count` examples. They come from a seed, so there is nothing to shrink."""
    options = settings(max_examples=count, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    options(given(strategy)(check))()


def samples(step, sizes):
    """Return each worker's inputs and targets. In float64, no processor's rounding decides what a codec sends."""
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(sum(sizes), WIDTH, generator=generator, dtype=torch.float64)
    return list(zip(inputs.split(sizes), inputs.roll(1, 1).sin().split(sizes), strict=True))


class Stream:
    def __init__(self, rank, sizes):
        self.rank = rank
        self.sizes = sizes
        self.step = 0

    def take(self, num_samples=None):
        self.step += 1
        return Batch.pair(*samples(self.step, self.sizes)[self.rank], self.sizes[self.rank] / sum(self.sizes))

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


@dataclass(frozen=True)
class UnequalBatches(Task):
    """Equal layers, so that there is one way to make as many fragments."""

    name = "unequal"
    source = "made for tests"

    sizes: tuple[int, ...]
    layers: int

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            layers = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(self.layers)]
        return nn.Sequential(*layers).double()

    def build_optimizer(self, model):
        return plain.build_optimizer(model)

    def batch_loss(self, model, batch):
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank, num_workers, batch, seed):
        return Stream(rank, self.sizes if num_workers > 1 else (batch,))

    def split_points(self):
        return tuple(str(index) for index in range(self.layers))


class Draws:
    """Records what the random codecs made of which values, so that the reference can let its coins fall alike.

    The reference finds an outcome only if it has computed the same values itself.
    """

    def __init__(self, patch):
        self._seen = defaultdict(list)
        for codec in (QSGDCodec, RandomK, TernGradCodec, SharedTernGradCodec):
            patch.setattr(codec, "encode", self._recording_encode(codec.encode))
        local_statistic = LowRank.local_statistic

        def recording_statistic(codec, x, *args):
            statistic = local_statistic(codec, x, *args)
            if statistic is not None:  # the bucket has a matrix
                self._seen["statistic"].append((x.clone(), statistic.clone()))
            return statistic

        patch.setattr(LowRank, "local_statistic", recording_statistic)

    def _recording_encode(self, encode):
        def recording_encode(codec, x, spec, state):
            payload = encode(codec, x, spec, state)
            decoded = torch.empty_like(x)
            if isinstance(codec, RandomK):  # its mask, which a value of zero would hide
                codec.decode(replace(payload, sent=(torch.ones_like(payload.sent[0]),)), spec, decoded)
            else:
                codec.decode(payload, spec, decoded)
            block = getattr(codec, "block_size", len(x))
            self._seen["decoded"] += zip(x.clone().split(block), decoded.split(block), strict=True)
            return payload

        return recording_encode

    def decoded(self, x):
        return self._find("decoded", x)[: len(x)]  # without the padding of an all-to-all

    def statistic(self, x):
        return self._find("statistic", x)

    def _find(self, kind, x):
        for values, outcome in self._seen[kind]:
            if len(values) >= len(x) and (values[: len(x)] - x).norm() <= 1e-5 * x.norm():
                return outcome
        distances = sorted(float((values[: len(x)] - x[: len(values)]).norm()) for values, _ in self._seen[kind])
        raise AssertionError(f"no worker encoded {x}, whose distances to what was encoded are {distances}")


def accepted(combination):
    """Return the strategy, or None if it is refused with a reason."""
    try:
        return parse(combination.text)
    except StrategyError as error:
        reason = str(error)
        is_incompatible = isinstance(error, IncompatibleComponents)
    options = combination.options
    assert any(option in reason for option in combination.given), reason
    has_own_route = {"exchange", "aggregator", "error_feedback", "momentum_correction"} & set(combination.given)
    is_late = options.delay > options.period // options.fragments
    assert is_late or (is_incompatible and (has_own_route or options.codec == "sign")), (
        f"it has a meaning, but: {reason}"
    )
    return None


def assert_equals_plain_pytorch(combination, task, results, draws):
    options = combination.options
    train = plain.train_local_sgd if combination.name in LOCAL_PRESETS else plain.train_ddp
    steps = [samples(step + 1, task.sizes) for step in range(combination.steps)]
    shares = [size / sum(task.sizes) for size in task.sizes]
    losses, weights = train(options, task.build_model(0), steps, shares, draws)
    tolerance = 1e-5  # scales are sent in float32, or rounded in the reference too
    if options.codec in ("fp16", "bf16") and options.exchange in (
        "server",
        *ALL_REDUCES,
    ):  # each addition rounds, in any order
        tolerance = len(shares) * torch.finfo(torch.float16 if options.codec == "fp16" else torch.bfloat16).eps
    moved = (weights - plain.flatten(task.build_model(0).parameters())).norm()
    for rank, result in enumerate(results):
        assert result["losses"] == pytest.approx([step[rank] for step in losses], rel=tolerance)
        assert (plain.flatten(result["weights"]) - weights).norm() < tolerance * moved


def assert_obeys_the_laws(combination, strategy):
    task = UnequalBatches(combination.sizes, layers=max(2, combination.options.fragments))
    workers = len(task.sizes)

    def train(steps, states=None):
        return run(SIMULATED, StepRunner(strategy, task, steps, sum(task.sizes), states), workers)

    with pytest.MonkeyPatch.context() as patch:
        draws = Draws(patch)
        whole = train(combination.steps)
    assert_equals_plain_pytorch(combination, task, whole.results[:workers], draws)

    if strategy.roles(workers).services:  # only a checkpoint takes a server's state before the end of the run
        steps = 2 * combination.resume_at
        suite = ConformanceSuite(task=task, cluster=CLUSTER, workers=workers, batch=sum(task.sizes), steps=steps)
        outcome = suite.check_resume(strategy)
        assert outcome.status == "passed", outcome.message
    else:
        states = tuple(result["state"] for result in train(combination.resume_at).results)
        resumed = train(combination.steps - combination.resume_at, states)
        for mine, other in zip(resumed.results, whole.results, strict=True):
            assert mine["losses"] == other["losses"][combination.resume_at :]
            assert torch.equal(plain.flatten(mine["weights"]), plain.flatten(other["weights"]))

    in_last_period = sent_per_step(whole, combination.steps, skip=combination.steps - combination.options.period)
    assert in_last_period == list(predicted_traffic(strategy, task, workers, sum(task.sizes)))


@pytest.mark.parametrize(
    "count", [pytest.param(6, marks=pytest.mark.extended), pytest.param(150, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("presets", [GRADIENT_PRESETS, LOCAL_PRESETS], ids=["ddp", "local_sgd"])
def test_combination_is_refused_or_equals_plain_pytorch_resumes_and_sends_its_cost(presets, count):
    trained = []

    def check(combination):
        strategy = accepted(combination)
        if strategy is not None:
            assert_obeys_the_laws(combination, strategy)
            trained.append(combination)

    for_each(combinations(presets), count, check)
    assert len(trained) > count / 2


@pytest.mark.multi
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "count", [pytest.param(1, marks=pytest.mark.extended), pytest.param(15, marks=pytest.mark.slow)]
)
def test_combinations_keep_the_order_of_nccl(count):
    """The fake GPUs raise on a race, or if collectives are launched in different orders."""
    drawn = []

    def collect(combination):
        drawn.append(combination)

    for_each(combinations(GRADIENT_PRESETS), count, collect)
    for_each(combinations(LOCAL_PRESETS, longest_period=2), 2 * count, collect)  # each run takes four steps
    texts = sorted({combination.text for combination in drawn if accepted(combination)})
    assert len(texts) > len(drawn) / 2
    for text in texts:
        ranks = run_on_cpu_and_gpus(run_train, text, workers=3)
        assert len(ranks) >= 3 and all(math.isfinite(value) for rank in ranks for value in rank.gpu_values), text
        assert not unmatched_messages(nccl_threads(ranks)), text


def test_published_methods_of_the_docs_are_accepted():
    lines = re.findall(r"^```text\n(.*)\n```$", PAGES["research/combine.md"], re.MULTILINE)
    assert len(lines) == 6
    for line in lines:
        parse(line).roles(4)
