"""The outer optimizers and warm-ups that the search tries on its leaders."""

import geartrain as gt
from geartrain.compare.search.space import Family


def refinements(strategy):
    return list(Family.of(strategy, {}, is_required=True).refinements(strategy, steps=1000))


def test_diloco_is_tried_with_less_momentum_the_mean_and_a_warmup():
    gentle, mean, warm = refinements(gt.DiLoCo(period=50))
    assert gentle.outer_momentum < 0.9
    assert mean.takes_the_mean
    assert warm == gt.DiLoCo(period=50, warmup=100)


def test_options_that_the_user_has_set_stay():
    found = refinements(gt.DiLoCo(warmup=7, outer_lr=0.3))
    assert {(strategy.warmup, strategy.outer_lr) for strategy in found} == {(7, 0.3)}
    assert refinements(gt.DDP(codec="int8")) == []
