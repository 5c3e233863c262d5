"""Trains Transformers and timm models with every exact strategy, and compares the result with a plain PyTorch loop.

The table in docs/reference/architectures.md is the expected outcome of each case. To regenerate its rows, run
`python -m tests.test_architectures [ARCHITECTURE ...]`.
"""

import functools
import sys
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.task import sharing
from geartrain.strategies import general_strategies, parse
from tests.architectures import ARCHITECTURES
from tests.conformance.cases import is_preset
from tests.plain_loop import grouped_adamw, train_plain, warmup_decay

PAGE = Path(__file__).parents[1] / "docs" / "reference/architectures.md"
STEPS = 3
BATCH = 4
MAX_GRAD_NORM = 0.5
STRATEGIES = {
    "single": 1,
    "ddp": 2,
    "fsdp": 2,
    "hsdp:dp_shard=2": 4,
    "zero1": 2,
    "zero2": 2,
    "zero3": 2,
    "tensor_parallel:tp=2": 2,
    "pipeline:pp=2": 2,
    "megatron:tp=2": 2,
    "parallel:cp=2": 2,
    "spp:pp=2,num_microbatches=2,allow_idle=false": 3,
    "stanza": 3,
    "parameter_server": 2,
    "pbox": 2,
    "peer_to_peer": 2,
    "dear": 2,
    "mg_wfbp": 2,
    "switchml": 2,
    "bytescheduler": 2,
    "inter_op": 2,
    "one_weird_trick": 2,
    "osdp": 2,
    "paro": 2,
    "galvatron": 2,
    "dt_fm": 2,
}
"""The number of workers for each strategy."""

SPLITS_IN_CI = {
    "mixtral": ("fsdp", "tensor_parallel"),  # experts
    "t5": ("pipeline",),  # two stacks of blocks; `bart` covers tensor parallelism of cross-attention
    "timm/convnext_tiny": ("fsdp", "tensor_parallel", "pipeline"),
}
"""CI runs all strategies but the presets on Llama. Unlisted models get tensor parallelism."""


@functools.cache
def plain_result(architecture_name, max_grad_norm=MAX_GRAD_NORM):
    architecture = ARCHITECTURES[architecture_name]
    model = architecture.build()
    batches = DataLoader(architecture.samples(STEPS * BATCH), BATCH)
    losses = train_plain(model, batches, architecture.loss, grouped_adamw, warmup_decay, max_grad_norm)
    return losses, model.state_dict()


def architecture_task(name, **options):
    architecture = ARCHITECTURES[name]
    parts = {"model": architecture.build, "train_data": architecture.samples(STEPS * BATCH), "loss": architecture.loss}
    recipe = {"optimizer": grouped_adamw, "lr_scheduler": warmup_decay, "max_grad_norm": MAX_GRAD_NORM}
    return gt.Task(**parts | recipe | options, shuffle=False)


def train(task, strategy, workers, engine="simulated"):
    cluster = "ethernet-10g" if engine == "simulated" else "local"
    return gt.train(task, strategy=strategy, workers=workers, batch=BATCH, steps=STEPS, engine=engine, cluster=cluster)


def assert_equals_plain_loop(result, name, **options):
    losses, weights = plain_result(name, **options)
    assert list(result.quality.losses.values()) == pytest.approx(losses, rel=2e-5)
    torch.testing.assert_close(result.model.state_dict(), weights, rtol=0, atol=1e-5)  # weights move by about 2e-2


def outcome(name, strategy):
    """Return the table's cell. A wrong result raises, and so does any failure after the workers have started."""
    try:
        result = train(architecture_task(name), strategy, STRATEGIES[strategy])
    except StrategyError as error:
        print(f"{name} with {strategy}: {error}")
        return "rejected"
    assert_equals_plain_loop(result, name)
    return "partial" if any("left unsplit" in note for note in result.notes) else "equal"


def read_table():
    lines = [line for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    header, *rows = ([cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines)
    return {row[0]: dict(zip(header[2:], row[2:], strict=True)) for row in rows}


def write_table(table):
    rows = [["Model", "Kind", *(f"`{strategy}`" for strategy in STRATEGIES)]]
    rows += [[f"`{name}`", item.family, *table[name].values()] for name, item in ARCHITECTURES.items() if name in table]
    header, *lines = (f"| {' | '.join(row)} |\n" for row in rows)
    PAGE.write_text("".join([PAGE.read_text().partition("| Model")[0], header, "|---" * len(rows[0]) + "|\n", *lines]))


def runs_in_ci(name, strategy):
    if name == "llama":
        return not is_preset(strategy)
    return strategy.startswith(SPLITS_IN_CI.get(name, "tensor_parallel"))


def case(name, strategy):
    marks = []
    if name.startswith("timm/"):
        marks.append(pytest.mark.newest_torch)
    if not runs_in_ci(name, strategy):
        marks.append(pytest.mark.slow)
    return pytest.param(name, strategy, marks=marks)


SPLIT_TEST_RESULTS = {}


@pytest.fixture
def one_split_test(name, monkeypatch):
    """Test each architecture's loss only for its first strategy. The test takes longer than the training."""
    run_split_test = sharing.fixed_sharing_of_model

    def run_once(task, limit, model):
        if (name, limit) not in SPLIT_TEST_RESULTS:
            SPLIT_TEST_RESULTS[name, limit] = run_split_test(task, limit, model)
        return SPLIT_TEST_RESULTS[name, limit]

    monkeypatch.setattr(sharing, "fixed_sharing_of_model", run_once)


@pytest.mark.extended
@pytest.mark.usefixtures("one_split_test")
@pytest.mark.parametrize(("name", "strategy"), [case(name, text) for name in ARCHITECTURES for text in STRATEGIES])
def test_outcome_is_the_documented_one(name, strategy):
    pytest.importorskip("timm" if name.startswith("timm/") else "transformers")
    assert outcome(name, strategy) == read_table()[name][strategy]


@pytest.mark.extended
@pytest.mark.usefixtures("one_split_test")
@pytest.mark.parametrize(("name", "strategy"), [case(name, "gear:speeds=1-1") for name in ARCHITECTURES])
def test_gears_of_equal_speed_equal_plain_loop(name, strategy):
    """Clipping is off, because each gear clips its own gradient."""
    pytest.importorskip("timm" if name.startswith("timm/") else "transformers")
    assert_equals_plain_loop(train(architecture_task(name, max_grad_norm=None), strategy, 3), name, max_grad_norm=None)


def test_every_exact_strategy_is_covered():
    exact = {entry.kind for entry in general_strategies().values() if entry.kind().effect == "exact"}
    # None of these models has an `nn.EmbeddingBag`, without which `table_wise` runs `ddp`.
    assert {type(parse(strategy)) for strategy in [*STRATEGIES, "table_wise"]} == exact


def test_main_strategies_accept_most_models():
    table = read_table()
    assert {table[name][strategy] for name in ARCHITECTURES for strategy in ("ddp", "fsdp")} == {"equal"}
    for strategy in ("tensor_parallel:tp=2", "pipeline:pp=2"):
        cells = [table[name][strategy] for name, item in ARCHITECTURES.items() if item.family == "decoder"]
        assert cells.count("rejected") <= len(cells) / 5


if __name__ == "__main__":
    for model_name in sys.argv[1:] or ARCHITECTURES:
        write_table(read_table() | {model_name: {text: outcome(model_name, text) for text in STRATEGIES}})
