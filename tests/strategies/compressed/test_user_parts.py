"""A user's codec or aggregator as the value of an option."""

import pickle
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.cli.argument_checks import check_arguments
from geartrain.comm.exchange.parts import CODECS
from geartrain.common.errors import ConfigurationError
from geartrain.compare.conformance.parts import check_aggregator, check_codec
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.strategies import parse
from geartrain.strategies.registry import parse_list
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, train
from tests.conformance.tasks import CurveFitTask
from tests.strategies.compressed import user_parts

FILE = Path(user_parts.__file__).as_posix()
BOTH = f"ddp:codec={FILE}:Rounded+levels=50,aggregator={FILE}:TrimmedMean"


@pytest.mark.parametrize(
    "make",
    [
        lambda: parse(BOTH),
        lambda: parse(f"top_k:codec={FILE}:Rounded,levels=50,aggregator={FILE}:TrimmedMean"),
        lambda: gt.DDP(codec=user_parts.Rounded(50), aggregator=user_parts.TrimmedMean),
    ],
)
def test_parts_survive_printing_and_pickling(make):
    strategy = make()
    for copy in (parse(str(strategy)), pickle.loads(pickle.dumps(strategy)), parse_list(f"ddp,{strategy}")[1]):
        assert copy == strategy
        assert (copy.exchange_parts.codec.levels, copy.exchange_parts.aggregator.trim) == (50, 1)
    check_arguments({"strategy": str(strategy)})
    nested = gt.Parallel(dp_replicate=2, replicate=strategy)
    assert parse(str(nested)) == nested


@pytest.mark.parametrize("value", [f"{FILE}:TrimmedMean", f"{FILE}:Rounded+steps=3", "absent.py:A", "absent:A", 3])
def test_value_that_is_no_codec_is_refused(value):
    with pytest.raises(ConfigurationError):
        gt.DDP(codec=value)


@pytest.mark.parametrize("name", CODECS)
def test_builtin_codecs_pass_the_check(name):
    assert check_codec(CODECS[name]).status == "passed"


@pytest.mark.parametrize(
    ("name", "word"),
    [
        ("FalselySummable", "aggregation"),
        ("FalselySplittable", "split_multiple"),
        ("DividesByZero", "zeros"),
        ("DropsNaN", "x[0]"),
        ("ModifiesInput", "modifies"),
        ("SendsNonzeros", "size"),
        ("FalselyElementwise", "is_elementwise"),
        ("Noisy", "two results"),
    ],
)
def test_check_finds_mistake(name, word):
    part = getattr(user_parts, name)()
    outcome = check_codec(part) if isinstance(part, gt.Codec) else check_aggregator(part, 3)
    assert outcome.status == "failed" and word in outcome.message


def test_codec_that_reads_values_has_no_prediction():
    with pytest.raises(gt.StrategyError, match="meta"):
        CostModel.of(gt.DDP(codec=user_parts.SendsNonzeros)).step_cost(
            task_workload(CurveFitTask()), Placement(CLUSTER, 2), 8
        )


@pytest.mark.extended
def test_check_tests_the_parts_and_their_cost():
    report = gt.check_strategies(CurveFitTask(), strategies=BOTH + ",error_feedback=true", workers=3, steps=2)
    passed = {outcome.check for outcome in report.outcomes if outcome.status == "passed"}
    assert report and passed >= {"codec", "aggregator", "bytes", "resume"}
    assert not any(outcome.check == "equivalence" for outcome in report.outcomes)


@pytest.mark.extended
@pytest.mark.multi
def test_parts_reach_real_processes():
    class Halves(gt.Codec):  # which no other process can import
        split_multiple = 1

        def encode(self, x, spec, state):
            return gt.Payload((x.half(),))

        def decode(self, payload, spec, out):
            out.copy_(payload.sent[0])

    strategy = gt.DDP(codec=Halves(), aggregator=f"{FILE}:TrimmedMean")
    real, simulated = (train(engine, strategy, CurveFitTask(), 2) for engine in (real_engine(), SIMULATED))
    torch.testing.assert_close(real[1]["weights"], simulated[0]["weights"])
