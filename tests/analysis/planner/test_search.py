"""The search on workloads made by hand: against all candidates asked one by one, and what it says of them."""

import dataclasses
import itertools
import pickle
import re

import pytest

from geartrain.analysis.planner import confirm, lemmas, notes, space, why
from geartrain.analysis.planner.ask import Candidate
from geartrain.analysis.planner.predictor import Predictor
from geartrain.analysis.planner.search import plan
from geartrain.analysis.planner.statistics import Statistics
from geartrain.analysis.predict.closed import predict
from geartrain.api import plan as planning
from geartrain.common.errors import CannotFit, ConfigurationError
from geartrain.perf.workload.spec import Part
from geartrain.strategies import TABLE, parse
from geartrain.training.core.strategy import Strategy
from tests.analysis.planner import made


def all_of(name, ranks):
    """Every combination of the settings that are searched."""
    settings = dict(TABLE[name].kind.searched)
    if "servers" in settings:
        settings["servers"] = [str(count) for count in range(1, 2 * ranks + 1)]
    for values in itertools.product(*settings.values()):
        try:
            yield space.with_settings(parse(name), dict(zip(settings, values, strict=True)))
        except ConfigurationError:
            continue


@pytest.mark.parametrize("rate", ["1 Gbit/s", "25 Gbit/s"])
def test_no_combination_of_settings_is_much_better(rate):
    asked = made.ask(workload=made.blocks(flop=1e10), cluster=made.cluster(rate), batch=8)
    found = plan(asked)
    times = {}
    for name in ("synchronous", "dear", "mg_wfbp", "peer_to_peer", "parameter_server"):
        for strategy in all_of(name, 4):
            try:
                times[str(strategy)] = predict(asked.question(strategy, 4, 8)).step_time
            except ConfigurationError:
                continue
    assert len(times) > 80
    assert found.best.step_time <= 1.01 * min(times.values())
    assert found.best.ranks == 4
    assert found.best.closed == predict(asked.question(found.best.strategy, 4, 8))


def test_one_of_each_method_in_order():
    found = plan(made.ask(batch=8))
    few = [found.best, *found.runners_up]
    names = [one.strategy.name for one in few]  # hybrid sharding has a row of its own
    exact = ["dear", "fsdp", "fsdp", "mg_wfbp", "parameter_server", "pbox", "peer_to_peer", "synchronous"]
    assert sorted(names) == exact
    assert [one.score for one in few] == sorted(one.score for one in few)
    assert len(found.why) == len(found.runners_up)
    rejected = dict(found.rejected)
    assert "switch that sums" in rejected["switchml"]
    assert {one.strategy.name for one in found.faster} <= set(space.changes_learning())


def test_only_methods_that_declare_it_compete_by_seconds():
    for name in space.competing():
        if name != "single":
            limits = parse(name).equivalences()
            assert any(limit.other.name in ("synchronous", "single") for limit in limits), name
            assert any(type(limit.special) is TABLE[name].kind for limit in limits), name
    everything = {*space.competing(), *space.incomparable(), *space.changes_learning()}
    assert everything == set(TABLE)
    for name in space.competing():
        for setting, values in parse(name).searched.items():
            assert list(space.neighbours(parse(name), setting, ())) == []
            for strategy in space.neighbours(parse(name), setting, values[:1]):
                assert isinstance(strategy, Strategy)


def test_slow_wires_are_left_alone():
    """Minutes of exchange for milliseconds of computing: one worker is faster than four."""
    found = plan(made.ask(cluster=made.cluster("1 Mbit/s", memory="4 GiB"), batch=4))
    assert (found.best.ranks, found.best.strategy.name) == (1, "single")
    assert any(note.startswith("workers: 1 of 4; with all of them") for note in found.notes)


def test_workers_that_add_nothing_are_left_out():
    """Behind a slow wire two more devices are of no use, and no method of four says what two would do."""
    told = made.cluster("1 Mbit/s", memory="4 GiB")
    inner = told.topology.model_copy(update={"intra_node": made.cluster("100 Gbit/s").topology.link})
    pairs = told.nodes[0].model_copy(update={"devices_per_node": 2})
    found = plan(made.ask(cluster=told.model_copy(update={"nodes": (pairs,), "topology": inner}), batch=4))
    assert found.best.ranks == 2
    assert {one.ranks for one in found.slower} == {4}
    assert all(one.score < found.best.score for one in found.faster)
    assert not {str(one.strategy) for one in found.faster} & {str(one.strategy) for one in found.slower}


def test_what_cannot_be_simulated_takes_no_place_of_others(monkeypatch):
    asked = made.ask(batch=8, confirm=1)
    predictor = Predictor(asked)
    first, second = (Candidate(closed=predictor(parse(text), 4, 8)) for text in ("mg_wfbp", "synchronous"))
    real = confirm.simulate

    def simulate(question, steps):
        if question.strategy.name == "mg_wfbp":
            raise ConfigurationError("no shapes")
        return real(question, steps=steps)

    monkeypatch.setattr(confirm, "simulate", simulate)
    found = confirm.confirmed([first, second], predictor, lambda what: None)
    assert [one.strategy.name for one in found if one.confirmed] == ["synchronous"]
    assert predictor.rejected["simulation of mg_wfbp"] == "no shapes"


def test_as_many_workers_as_are_efficient():
    workload, cluster = made.blocks(flop=3e8), made.cluster("10 Gbit/s", memory="64 GiB")
    asked = made.ask(cluster=cluster, batch=64, ranks=16, workload=workload)
    most = plan(asked).best
    wanted = (most.closed.efficiency + 1) / 2
    found = plan(dataclasses.replace(asked, efficiency=wanted)).best
    assert most.closed.efficiency < wanted <= found.closed.efficiency
    assert 1 <= found.ranks < 16
    more = predict(asked.question(found.strategy, 2 * found.ranks, 64)) if found.ranks > 1 else None
    assert more is None or more.efficiency < wanted


def _notes(asked, candidate):
    return list(notes.notes(Predictor(asked), candidate, candidate, ()))


def test_efficiency_that_memory_forbids():
    """One sample does not fit beside a whole model, and parts of it are not as efficient."""
    with pytest.raises(ConfigurationError, match="100% does not fit"):
        plan(made.ask(batch=4, cluster=made.cluster(memory="300 MiB"), efficiency=0.9999))


def test_lemma_2_gives_the_first_number_of_servers():
    asked = made.ask(batch=8)
    alone = predict(asked.question(parse("synchronous"), 4, 8)).compute
    size = 4 * (4 * 2**20 + 1024)
    assert notes.servers(Predictor(asked), 4, 8) == lemmas.servers_for(size, 4, 1.25e9, alone)
    slow = made.ask(batch=8, cluster=made.cluster("1 Gbit/s"))
    first = Candidate(closed=predict(slow.question(parse("synchronous"), 4, 8)))
    assert any("takes 42 servers" in note and "more than there are" in note for note in _notes(slow, first))


def test_memory_that_is_missing():
    asked = made.ask(cluster=made.cluster(memory="64 MiB"), recompute=True, batch=4)
    with pytest.raises(CannotFit) as caught:
        plan(asked)
    error = caught.value
    # Parameters, gradients and momentum of 16.8 MB each, and 268.4 MB that a sample keeps.
    assert error.need == pytest.approx(3 * 16.78e6 + 268.44e6, rel=1e-3)
    assert (error.have, error.missing) == (64 * made.MIB, error.need - 64 * made.MIB)
    assert "activations 268.4 MB" in str(error)
    assert "activation_checkpoint=blocks, one sample per worker and an optimizer without state (sgd): 100.7 MB" in str(
        error
    )
    assert "the same in half precision, dtype=fp16: 50.34 MB" in str(error)
    assert "activation_checkpoint=blocks: 117.5 MB, still too much" in str(error)
    again = pickle.loads(pickle.dumps(error))
    assert (str(again), again.need, again.have) == (str(error), error.need, error.have)


def test_a_model_that_fits_into_no_device_is_shared_out():
    """768 MiB of states, beside activations: too much for one, and a quarter of it for each of four."""
    parts = tuple(Part(modules=(f"block{place}",), shape=(1,), single=False) for place in range(4))
    large = dataclasses.replace(made.blocks(numel=2**24, activation=made.MIB), parts=parts)
    found = plan(made.ask(workload=large, cluster=made.cluster(memory="640 MiB"), batch=8))
    assert found.best.strategy.name == "fsdp"
    assert "needs 8" in dict(found.rejected)["synchronous"]


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_batch_that_does_not_fit_is_taken_in_several_passes(ranks):
    """A worker with 16 samples: 4 GiB and more; 2 samples are 512 MiB beside 64 MiB, 4 are too many."""
    found = plan(made.ask(ranks=ranks, batch=16 * ranks))
    assert found.best.strategy.num_microbatches == 8
    assert found.best.batch == 16 * ranks


def test_what_cannot_be_placed_is_no_matter_of_memory():
    with pytest.raises(ConfigurationError, match="no way to train"):
        plan(made.ask(batch=1))


def test_the_best_are_simulated_and_reordered():
    asked = made.ask(batch=8, confirm=2)
    found = plan(asked)
    few = [found.best, *found.runners_up]
    assert [one.confirmed is not None for one in few[:3]] == [True, True, False]
    assert found.best.step_time <= few[1].step_time
    for one in few[:2]:
        assert one.step_time == pytest.approx(one.confirmed.step_time, rel=1e-12)
        assert one.confirmed.how == "simulated"


def test_more_workers_than_are_simulated_are_corrected_by_fewer(monkeypatch):
    monkeypatch.setattr(confirm, "MOST_RANKS", 2)
    asked = made.ask(batch=8, confirm=1)
    predictor = Predictor(asked)
    first = Candidate(closed=predictor(parse("synchronous"), 4, 8))
    (found,) = confirm.confirmed([first], predictor, lambda what: None)
    assert (found.confirmed.question.ranks, found.confirmed.question.batch) == (2, 4)
    form = predict(asked.question(parse("synchronous"), 2, 4))
    assert found.step_time == pytest.approx(first.step_time * found.confirmed.step_time / form.step_time)
    assert any(note.startswith("simulated with 2 of 4 workers: a full step has ") for note in _notes(asked, found))
    assert planning._side_by_side([found, first]) == [first.closed, first.closed]
    whole = dataclasses.replace(first, confirmed=first.closed)
    assert planning._side_by_side([whole, found]) == [first.closed]


def test_why_tells_parts_that_make_up_the_difference():
    asked = made.ask(batch=8)
    base = predict(asked.question(parse("synchronous"), 4, 8))
    best = Candidate(closed=dataclasses.replace(base, step_time=0.010, compute=0.008, exposed_communication=0.002))
    slow = dataclasses.replace(base, step_time=0.016, compute=0.007, exposed_communication=0.005, wait=0.004)
    told = why.lost(best, Candidate(closed=slow))
    assert told.startswith("synchronous: 60.00% slower, 6 ms more a step: ")
    assert "4 ms more waiting, 3 ms more exposed communication, although 1 ms less computing" in told
    twice = why.lost(best, Candidate(closed=base, steps_factor=2.0, correction=0.010 / base.step_time))
    assert "2 times as slow" in twice and "it needs 2 times the steps" in twice
    fewer = why.lost(best, Candidate(closed=slow, steps_factor=0.8))
    assert fewer.endswith("(it needs 20% fewer steps)")
    assert "the same time" in why.lost(best, best)
    larger = dataclasses.replace(base, question=asked.question(parse("synchronous"), 4, 16), step_time=0.030)
    assert "50.00% slower, 5 ms more for 8 samples" in why.lost(best, Candidate(closed=larger))


def statistics(**factors):
    return Statistics(
        task="digits",
        target="loss of 0.3",
        ranks=2,
        batch=32,
        date="2026-01-01",
        factors=factors,
        unreached={"dasgd": 50},
    )


def test_methods_that_learn_something_else_compete_by_measured_steps():
    asked = made.ask(workload=made.blocks(flop=1e10), batch=8, cluster=made.cluster("500 Mbit/s"))
    plain = plan(asked)
    assert plain.best.strategy.name in space.competing()
    assert "local_sgd" in {one.strategy.name for one in plain.faster}
    few_steps = plan(dataclasses.replace(asked, statistics=statistics(synchronous=1.0, local_sgd=1.1)))
    assert str(few_steps.best.strategy) == "local_sgd"
    assert few_steps.best.steps_factor == 1.1
    assert few_steps.best.score == pytest.approx(1.1 * few_steps.best.closed.step_time / 8)
    assert any(re.search("measured on digits with 2 workers .* is assumed", note) for note in few_steps.notes)
    assert dict(few_steps.rejected)["dasgd"] == "it did not reach the target within 50 steps"
    assert "dasgd" not in {one.strategy.name for one in few_steps.faster}
    many_steps = plan(dataclasses.replace(asked, statistics=statistics(synchronous=1.0, local_sgd=50.0)))
    assert many_steps.best.strategy.name in space.competing()


@pytest.mark.parametrize(("steps", "best"), [(1.2, "local_sgd:period=8"), (3.0, "local_sgd")])
def test_all_settings_that_were_measured_compete(steps, best):
    """A period of 8 sends half as much as 4, the default: worth a few more steps, and not three times as many."""
    measured = statistics(**{"synchronous": 1.0, "local_sgd": 1.1, "local_sgd:period=8": steps, "star": 1.0})
    slow = made.ask(workload=made.blocks(flop=1e10), batch=8, cluster=made.cluster("500 Mbit/s"))
    found = plan(dataclasses.replace(slow, statistics=measured))
    assert str(found.best.strategy) == best
    few = {str(one.strategy): one.steps_factor for one in (found.best, *found.runners_up)}
    assert (few["local_sgd"], few["local_sgd:period=8"]) == (1.1, steps)
    assert "keeps no more of it than its name" in dict(found.rejected)["star"]


def test_methods_that_learn_something_else_are_asked_with_all_workers():
    """On these wires one worker is faster than four that exchange gradients, and not than four that seldom average."""
    asked = made.ask(batch=4, cluster=made.cluster("500 Mbit/s", memory="4 GiB"))
    plain = plan(asked)
    assert plain.best.ranks == 1
    diloco = next(one for one in plain.faster if one.strategy.name == "diloco")
    assert diloco.ranks == 4
    assert diloco.closed.throughput > plain.best.closed.throughput
    found = plan(dataclasses.replace(asked, statistics=statistics(synchronous=1.0, diloco=1.0)))
    assert (found.best.strategy.name, found.best.ranks) == ("diloco", 4)
    assert any("it has 1 worker(s)" in line for line in found.why)
