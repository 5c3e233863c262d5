"""A script's own generators are found wherever it keeps them, and can be saved, seeded and made constant."""

import random
import weakref
from functools import partial

import numpy as np
import pytest
import torch

from geartrain.core.task.own_generators import OwnGenerator, find_generators, fork_generators, script_generators
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.verification import constant_draws as module
from geartrain.core.task.verification.constant_draws import constant_draws

MODULE_GENERATOR = np.random.default_rng(0)

KINDS = {
    "torch": lambda: torch.Generator().manual_seed(3),
    "default_rng": lambda: np.random.default_rng(3),
    "philox": lambda: np.random.Generator(np.random.Philox(3)),
    "sfc": lambda: np.random.Generator(np.random.SFC64(3)),
    "RandomState": lambda: np.random.RandomState(3),
    "RandomState on PCG": lambda: np.random.RandomState(np.random.PCG64(3)),
    "Random": lambda: random.Random(3),
}


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randn((), generator=generator).item()
    return generator.gauss() if isinstance(generator, random.Random) else generator.normal()


class Holder:
    def __init__(self, value):
        self.value = value

    def get(self):
        return self.value


class UsesGlobal:
    def __call__(self):
        return [MODULE_GENERATOR.random() for _ in range(2)]


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_a_generator_is_found_wherever_a_script_keeps_it(make):
    generator = make()
    places = [Holder({"a": [generator]}), Holder(generator).get, partial(draw, generator), lambda: generator]
    for place in [*places, (value for value in [generator])]:
        assert [each.generator for each in find_generators([place, np, torch, random.random])] == [generator]
    assert generator in [each.generator for each in script_generators()]
    assert find_generators([Holder(places[0])], without=[places[0]]) == []


def test_code_leads_only_to_the_globals_that_it_names():
    assert [each.generator for each in find_generators([UsesGlobal()])] == [MODULE_GENERATOR]
    assert find_generators([Holder(1)]) == []


def test_the_search_keeps_no_variable_alive_and_spares_a_copy_of_the_locals():
    def with_tensor():
        tensor = torch.ones(1)
        alive = weakref.ref(tensor)
        script_generators()
        del tensor
        return alive()

    def with_config(rate):
        config = locals()
        script_generators()
        return config["rate"]

    assert with_tensor() is None
    assert with_config(0.1) == 0.1


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_a_fork_repeats_itself_and_leaves_no_trace_and_branches_differ(make):
    first, second, plain = make(), make(), make()
    assert draw(first) == draw(plain)
    with fork_generators([OwnGenerator(first), OwnGenerator(second)], 7):
        assert draw(first) == draw(second)
    assert draw(first) == draw(plain)
    OwnGenerator(first).branch(1)
    OwnGenerator(plain).branch(2)
    assert draw(first) != draw(plain)


@pytest.mark.parametrize("make", [np.random.default_rng, np.random.RandomState])
def test_constant_draws_do_not_depend_on_their_position(make):
    generator = make(3)
    own = [OwnGenerator(generator)]
    integers = getattr(generator, "integers", None) or generator.randint
    draws = [generator.random, generator.standard_normal, partial(integers, 1, 1001), partial(generator.beta, 0.4, 0.4)]
    with fork_rng(0), fork_generators(own, 0), constant_draws(own):
        for values in [*(each(size=50) for each in draws), np.random.randn(50), [random.random() for _ in range(50)]]:
            assert len(set(values)) == 1
        assert generator.permutation(6).tolist() != list(range(6))  # that would hide mixup
        np.random.set_state(np.random.get_state())
        np.random.seed(1)
    assert generator.random(3).tolist() == make(3).random(3).tolist()
    assert len(set(np.random.random(3))) == 3


def test_blocks_that_end_in_another_order_restore_numpys_generator():
    first, second = constant_draws([]), constant_draws([])
    with fork_rng(0):
        first.__enter__()
        second.__enter__()
        first.__exit__(None, None, None)
        assert len(set(np.random.random(3))) == 1
        second.__exit__(None, None, None)
        assert len(set(np.random.random(3))) == 3


def test_a_loop_that_waits_for_another_number_ends(monkeypatch):
    monkeypatch.setattr(module, "_MAX_CONSTANTS", 100)
    with fork_rng(0), constant_draws([]):
        while np.random.random() < 0.5 or random.random() < 0.5:
            pass
    with fork_rng(0), constant_draws([]):
        assert 0 <= np.random.randint(1_200_000_000) < 1_200_000_000  # NumPy itself rejects the constant


@pytest.mark.parametrize("kind", ["default_rng", "philox", "RandomState", "RandomState on PCG"])
def test_a_generator_can_be_seeded_while_it_gives_constants(kind):
    own, expected = OwnGenerator(KINDS[kind]()), OwnGenerator(KINDS[kind]())
    with fork_rng(0), constant_draws([own]):
        own.manual_seed(7)
    expected.manual_seed(7)
    assert own.checksum() == expected.checksum()
