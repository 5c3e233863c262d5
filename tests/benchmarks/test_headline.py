"""The arithmetic of the README's benchmark, and that the README quotes its results."""

import re
import sys

import pytest

from benchmarks.common.results import REGION, ROOT

if sys.platform != "linux":
    pytest.skip("the benchmark uses network namespaces", allow_module_level=True)

from benchmarks.speed.headline.benchmark import Row, Run, Scenario
from benchmarks.speed.headline.runs import Timing


def finished(seconds, loss):
    return Run(timing=Timing(step_ends={}, exit=seconds), loss=loss)


def test_a_finished_run_counts_until_its_exit():
    assert Timing(step_ends={1: 10, 2: 11, 3: 12}, exit=15).total_seconds(3) == 15


def test_a_stopped_run_continues_at_the_pace_of_its_later_steps():
    restarted = Timing(step_ends={41: 100, 42: 109, 43: 111, 44: 113}, exit=None)
    assert restarted.total_seconds(50) == 113 + 6 * 2


def test_each_seed_is_compared_with_the_same_seed_on_one_node():
    alone = [finished(100, 4.0), finished(140, 2.0)]
    row = Row(runs=[finished(70, 4.04), finished(80, 2.06)], alone=alone)
    assert row.speedup == pytest.approx(1.6)
    assert row.excess_loss == pytest.approx(0.02)


@pytest.mark.parametrize(
    ("seconds", "loss", "beats"), [(59, 4.1, True), (59, None, True), (59, 4.2, False), (61, 4.0, False)]
)
def test_a_peer_wins_only_if_it_is_both_faster_and_as_good(seconds, loss, beats):
    alone = [finished(100, 4.0)]
    ours = Row(runs=[finished(60, 4.1)], alone=alone)
    assert Row(runs=[finished(seconds, loss)], alone=alone).beats(ours) == beats


@pytest.mark.parametrize("title", ["geartrain", "hivemind", "DDP with PowerSGD", "PyTorch DDP"])
def test_readme_quotes_the_published_speedups_and_losses(title):
    published = dict(REGION.findall((ROOT / "benchmarks/RESULTS.md").read_text(encoding="utf-8")))["headline"]
    rows = [line.strip("| ").split(" | ") for line in published.splitlines() if line.startswith(f"| {title} |")]
    rows = rows[: len(Scenario)]
    readme = (ROOT / "README.md").read_text(encoding="utf-8").replace("*", "")
    (quoted,) = re.findall(rf"^\| {title} \| (.*) \|$", readme, re.MULTILINE)
    assert quoted.split(" | ") == [*(row[2] for row in rows), rows[0][-1]]
