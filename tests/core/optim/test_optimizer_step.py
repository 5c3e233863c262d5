"""Tests of clipping, unscaling, the schedule and the saved state of `OptimizerStep`, against plain PyTorch."""

import copy
import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.optim import SGD, Adagrad, Adam, lr_scheduler

from geartrain.common.errors import ConfigurationError, StrategyError, TaskError
from geartrain.core.optim.hyperparameters import collect_applied_changes
from geartrain.core.optim.optimizer_step import (
    OptimizerStep,
    blocked_overlap_warnings,
    collect_optimizers,
    load_optimizer_state_by_name,
    optimizer_state_by_name,
    reason_update_needs_all_gradients,
)
from tests.core.task.parts import make_task
from tests.trainer.loops import run

STEP_LR = partial(lr_scheduler.StepLR, step_size=1, gamma=0.5)
PLATEAU = partial(lr_scheduler.ReduceLROnPlateau, patience=0, factor=0.5)
SCHEDULES = {
    "modifies the rate": STEP_LR,
    "overwrites the rate": partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 1 / (step + 2)),
    "has a floor": partial(lr_scheduler.CosineAnnealingLR, T_max=6, eta_min=0.1),
    "cycles the momentum": partial(lr_scheduler.OneCycleLR, max_lr=2.0, total_steps=10),
}


def weights(names="ab"):
    return nn.ParameterDict({name: nn.Parameter(torch.ones(1)) for name in names})


def group_per_weight(model, kind=SGD, lr=1.0, **options):
    """The rate is `lr` for the first weight, and twice that for the second."""
    groups = [{"params": [weight], "lr": lr * (index + 1)} for index, weight in enumerate(model.parameters())]
    return kind(groups, **options)


def build(model=None, optimizer=group_per_weight, **options):
    task = make_task(optimizer=optimizer, **options)
    return OptimizerStep(task, weights() if model is None else model)


def set_gradients(parameters, *values):
    for parameter, value in zip(parameters, values, strict=True):
        parameter.grad = None if value is None else torch.full_like(parameter, value)


def gradients(step):
    return [parameter.grad.item() for parameter in step.parameters]


def values(parameters):
    return [parameter.item() for parameter in parameters]


def rates(optimizer):
    return [group["lr"] for group in optimizer.param_groups]


def take_steps(step, count):
    for _ in range(count):
        set_gradients(step.parameters, *[3.0, 4.0][: len(step.parameters)])
        step.step()
    return step


def resume(saved, step):
    """Load the state of `saved` into `step`, and return the changes that are reported."""
    with collect_applied_changes() as changes:
        step.load_state_dict(copy.deepcopy(saved.state_dict()))
    return changes


# --- clipping ---


@pytest.mark.parametrize(
    ("size", "max_norm"), [(1, 0.5), (1, 4.9), (1, 5), (1, 5.1), (1, 100), (0, 1), (1e-6, 1e-6), (1e-6, 1)]
)
def test_clipping_equals_clip_grad_norm(size, max_norm):
    expected = list(weights().values())
    set_gradients(expected, 3 * size, -4 * size)
    norm = nn.utils.clip_grad_norm_(expected, max_norm)
    step = build(max_grad_norm=max_norm)
    set_gradients(step.parameters, 3 * size, -4 * size)
    step.clip()
    assert gradients(step) == [parameter.grad.item() for parameter in expected]
    assert step.last_grad_norm == norm


def test_step_clips_then_updates_then_advances_the_schedule():
    step = take_steps(build(max_grad_norm=1, lr_scheduler=STEP_LR), 1)
    assert values(step.parameters) == pytest.approx([1 - 0.6, 1 - 2 * 0.8], abs=1e-5)
    assert rates(step.optimizer) == [0.5, 1]
    step.zero_grad()
    assert [parameter.grad for parameter in step.parameters] == [None, None]


def test_norm_counts_a_tied_parameter_once_and_skips_frozen_excluded_and_unused_ones():
    model = weights("abcde")
    model["tied"] = model["a"]
    set_gradients(model.parameters(), 3, 4, 100, 10, None)
    model["c"].requires_grad_(False)
    step = OptimizerStep(make_task(max_grad_norm=2.5), model, norm_exclude=[model["d"]])
    step.clip()
    assert step.last_grad_norm == 5
    assert [model[name].grad.item() for name in "abcd"] == pytest.approx([1.5, 2, 100, 5])


def test_norm_is_measured_without_clipping_only_on_request():
    step = take_steps(build(), 1)
    assert step.last_grad_norm is None
    step.measures_grad_norm = True
    step.clip()
    assert step.last_grad_norm == 5
    assert gradients(step) == [3, 4]


def test_norm_of_sparse_gradients_is_not_measured():
    step = take_steps(build(), 1)
    step.measures_grad_norm = True
    step.parameters[1].grad = torch.ones(1).to_sparse()
    step.clip()
    assert step.last_grad_norm is None


def test_norm_spans_pipeline_stages_including_one_without_parameters():
    def main(ctx):
        model = weights(["a", "b", ""][ctx.rank])
        step = OptimizerStep(make_task(max_grad_norm=1, lr_scheduler=STEP_LR), model, norm_group=ctx.workers)
        set_gradients(step.parameters, *[[3], [4], []][ctx.rank])
        step.step()
        step.load_state_dict(step.state_dict())
        return [step.last_grad_norm.item(), *gradients(step)]

    assert run(main, 3) == [pytest.approx([5, 0.6]), pytest.approx([5, 0.8]), [5]]


def distributed_weight(mesh, placements, gradient):
    weight = nn.Parameter(DTensor.from_local(torch.ones(1), mesh, placements))
    weight.grad = DTensor.from_local(torch.tensor([float(gradient)]), mesh, placements)
    return weight


def test_norm_adds_up_shards_and_counts_replicas_once():
    def main(ctx):
        mesh = ctx.mesh(("row", 2), ("column", 2))
        model = weights(["plain"])
        set_gradients(model.parameters(), 1)
        model["replicated"] = distributed_weight(mesh, [Replicate(), Replicate()], 2)
        model["columns"] = distributed_weight(mesh, [Replicate(), Shard(0)], 3 + ctx.rank % 2)
        model["both"] = distributed_weight(mesh, [Shard(0), Shard(0)], 5 + ctx.rank)
        step = build(model, max_grad_norm=1)
        step.clip()
        return [step.last_grad_norm.item(), model["both"].grad.to_local().item()]

    norm = math.hypot(1, 2, 3, 4, 5, 6, 7, 8)
    assert run(main, 4) == [pytest.approx([norm, (5 + rank) / norm]) for rank in range(4)]


@pytest.mark.parametrize(("workers", "expected"), [(1, 3), (2, None)])
def test_norm_is_not_measured_if_that_takes_a_collective(workers, expected):
    def main(ctx):
        staged = OptimizerStep(make_task(), weights("a"), norm_group=ctx.workers)
        set_gradients(staged.parameters, 3)
        sharded = build(nn.ParameterList([distributed_weight(ctx.mesh(("shard", workers)), [Shard(0)], 3)]))
        for step in (staged, sharded):
            step.measures_grad_norm = True
            step.clip()
        return [staged.last_grad_norm, sharded.last_grad_norm]

    assert run(main, workers) == [[expected, expected]] * workers


# --- normalization and float16 ---


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(("count", "divisor"), [(4.0, 4), (2.0, 2), (1.0, 1), (0.5, 0.5), (0.0, 1)])
@pytest.mark.parametrize(("autocast", "scale"), [(None, 1), (torch.float16, 2**16)])
def test_gradients_are_divided_by_the_count_and_the_loss_scale(kind, count, divisor, autocast, scale):
    step = build(autocast=autocast)
    assert step.loss_scale == scale
    set_gradients(step.parameters, 3 * scale, 4 * scale)
    step.normalize_gradients(kind(count))
    assert gradients(step) == [3 / divisor, 4 / divisor]
    assert step.loss_scale == scale


@pytest.mark.parametrize("overflow", [math.inf, math.nan])
def test_overflow_skips_one_update_and_halves_the_scale_but_advances_the_schedule(overflow):
    step = build(autocast=torch.float16, lr_scheduler=STEP_LR)
    set_gradients(step.parameters, 1, overflow)
    step.normalize_gradients(1)
    step.step()
    assert values(step.parameters) == [1, 1]
    assert step.loss_scale == 2**15
    set_gradients(step.parameters, 2**15, 2**15)
    step.normalize_gradients(1)
    step.step()
    assert values(step.parameters) == [0.5, 0]


def test_overflow_on_one_stage_skips_the_update_of_all():
    def main(ctx):
        step = OptimizerStep(make_task(autocast=torch.float16), weights("a"), norm_group=ctx.workers)
        set_gradients(step.parameters, [2**16, math.inf][ctx.rank])
        step.normalize_gradients(1)
        step.update()
        return values(step.parameters), step.loss_scale

    assert run(main) == [([1], 2**15)] * 2


def test_meta_gradients_never_overflow():
    step = build(weights().to("meta"), autocast=torch.float16)
    set_gradients(step.parameters, 1, 1)
    step.normalize_gradients(1)
    assert step.loss_scale == 2**16


# --- the schedule ---


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize(("strategy_scale", "task_scale"), [(1, 1), (4, 1), (1, 0.5), (0.25, 8)])
def test_rates_are_those_of_the_scheduler_times_both_scales(name, strategy_scale, task_scale):
    optimizer = group_per_weight(weights())
    scheduler = SCHEDULES[name](optimizer)
    peak = 2 if name == "cycles the momentum" else 1
    task = make_task(optimizer=group_per_weight, lr_scheduler=SCHEDULES[name]).with_lr_scale(task_scale)
    step = OptimizerStep(task, weights(), lr_scale=strategy_scale)
    for _ in range(4):
        expected = [rate * strategy_scale * task_scale for rate in rates(optimizer)]
        assert rates(step.optimizer) == pytest.approx(expected)
        assert step.lr_factor == pytest.approx(expected[0] / peak)
        optimizer.step()
        scheduler.step()
        step.advance_lr_schedule()


def test_scale_applies_without_a_scheduler():
    step = take_steps(OptimizerStep(make_task(optimizer=group_per_weight), weights(), lr_scale=3), 2)
    assert rates(step.optimizer) == [3, 6]
    assert step.lr_factor == 3


def test_plateau_schedule_moves_only_with_the_metric():
    step = take_steps(build(optimizer=partial(group_per_weight, lr=4), lr_scheduler=PLATEAU), 3)
    factors = []
    for metric in (5, 4, 4.5, 3, 3):
        step.follow_metric(metric)
        factors.append(step.lr_factor)
    assert factors == [1, 1, 0.5, 0.5, 0.25]
    assert rates(step.optimizer) == [1, 2]


def test_only_optimizers_of_the_block_are_collected():
    with collect_optimizers() as collected:
        inside = [build(lr_scheduler=PLATEAU), build(lr_scheduler=STEP_LR)]
    build(lr_scheduler=PLATEAU)
    assert collected == inside


# --- changing the parameters ---


@pytest.mark.parametrize("is_named", [False, True])
def test_shards_replace_their_parameters_in_the_same_groups(is_named):
    def optimizer(model):
        members = list(model.named_parameters() if is_named else model.parameters())
        return Adagrad([{"params": members[:2]}, {"params": members[2:]}])

    model = weights("abc")
    step = build(model, optimizer)
    shards = [nn.Parameter(torch.tensor([value])) for value in (7.0, 8.0)]
    step.replace_parameters({model["b"]: shards, model["c"]: [model["c"]]})
    groups = step.optimizer.param_groups
    assert [values(group["params"]) for group in groups] == [[7, 8], [1]]
    assert [group.get("param_names") for group in groups] == ([["b", "b"], ["c"]] if is_named else [None, None])
    assert values(step.parameters) == [7, 8, 1]
    assert set(step.optimizer.state) == {model["c"]}


def test_unfrozen_parameters_are_added_in_order_if_the_optimizer_holds_them():
    model = weights("abcd").requires_grad_(False)
    model["b"].requires_grad_()
    step = build(model, lambda model: SGD([model["a"], model["b"], model["c"]]))
    step.add_parameters([model["a"]])
    assert [id(parameter) for parameter in step.parameters] == [id(model["a"]), id(model["b"])]
    with pytest.raises(TaskError):
        step.add_parameters([model["d"]])


def test_optimizer_that_needs_a_closure_is_rejected():
    with pytest.raises(StrategyError):
        build(optimizer=lambda model: torch.optim.LBFGS(model.parameters()))


class NormalizedSGD(SGD):
    def step(self, closure=None):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1e-3)
        super().step(closure)


@pytest.mark.parametrize(
    ("options", "must_wait"),
    [
        ({}, False),
        ({"autocast": torch.bfloat16}, False),
        ({"autocast": torch.float16}, True),
        ({"max_grad_norm": 1}, True),
        ({"optimizer": lambda model: NormalizedSGD(model.parameters())}, True),
    ],
)
def test_update_waits_for_all_gradients_only_if_it_depends_on_them(options, must_wait):
    task = make_task(**options)
    assert (reason_update_needs_all_gradients(task) is not None) == must_wait
    assert len(blocked_overlap_warnings(task, "no overlap")) == must_wait


def test_given_optimizer_decides_whether_the_update_waits():
    assert reason_update_needs_all_gradients(make_task(), NormalizedSGD(weights().parameters())) is not None


# --- saving and loading ---


@pytest.mark.parametrize("name", SCHEDULES)
def test_resumed_step_continues_like_a_plain_loop(name):
    adam = partial(group_per_weight, kind=Adam)
    expected = weights()
    optimizer = adam(expected)
    scheduler = SCHEDULES[name](optimizer)
    model = weights()
    step = build(model, adam, lr_scheduler=SCHEDULES[name])
    for index in range(4):
        set_gradients(expected.parameters(), index + 1, 2 - index)
        optimizer.step()
        scheduler.step()
        set_gradients(model.parameters(), index + 1, 2 - index)
        step.step()
        saved = step
        step = build(model, adam, lr_scheduler=SCHEDULES[name])
        assert resume(saved, step) == []
    assert values(model.parameters()) == values(expected.parameters())
    assert step.state_dict()["schedule_steps"] == 4
    assert step.optimizer.param_groups[0].keys() == optimizer.param_groups[0].keys()


@pytest.mark.parametrize("name", SCHEDULES)
def test_loading_an_earlier_state_rewinds_the_schedule(name):
    saved = take_steps(build(lr_scheduler=SCHEDULES[name]), 1)
    step = take_steps(build(lr_scheduler=SCHEDULES[name]), 3)
    assert resume(saved, step) == []
    assert rates(take_steps(step, 1).optimizer) == rates(take_steps(saved, 1).optimizer)


@pytest.mark.parametrize(
    ("before", "after", "scale"),
    [(torch.float16, torch.float16, 2**15), (None, torch.float16, 2**16), (torch.float16, None, 1)],
)
def test_loss_scale_is_restored_if_both_runs_have_one(before, after, scale):
    saved = build(autocast=before)
    set_gradients(saved.parameters, math.inf, 1)
    saved.normalize_gradients(1)
    step = build(autocast=after)
    assert len(resume(saved, step)) == (before != after)
    assert step.loss_scale == scale


def test_plateau_schedule_is_restored_and_replayed_with_a_new_factor():
    saved = build(lr_scheduler=PLATEAU)
    for metric in (1, 2):
        take_steps(saved, 1).follow_metric(metric)
    same = build(lr_scheduler=PLATEAU)
    assert resume(saved, same) == []
    same.follow_metric(1.5)
    assert rates(same.optimizer) == [0.25, 0.5]
    changed = build(lr_scheduler=partial(PLATEAU, factor=0.25))
    changed.follow_metric(1)
    assert len(resume(same, changed)) == 1
    assert rates(changed.optimizer) == [1 / 16, 2 / 16]


@pytest.mark.parametrize(
    ("changes", "name", "expected"),
    [
        ({"optimizer": partial(group_per_weight, lr=8)}, "lr", [2, 4]),
        ({"lr_scheduler": partial(STEP_LR, gamma=0.25)}, "gamma", [1 / 16, 2 / 16]),
        ({"lr_scheduler": None}, "lr_scheduler", [1, 2]),
        ({"max_grad_norm": 7}, "max_grad_norm", [0.25, 0.5]),
    ],
)
def test_changed_schedule_is_replayed_up_to_the_checkpoint(changes, name, expected):
    saved = take_steps(build(lr_scheduler=STEP_LR), 2)
    step = build(**{"lr_scheduler": STEP_LR, **changes})
    reported = resume(saved, step)
    assert reported and all(f"{name} from" in change for change in reported)
    assert len(reported) == len(set(reported))
    assert rates(step.optimizer) == expected


def test_changed_scale_of_the_task_is_applied():
    task = make_task(optimizer=group_per_weight, lr_scheduler=STEP_LR)
    step = OptimizerStep(task.with_lr_scale(8), weights())
    assert len(resume(take_steps(OptimizerStep(task, weights()), 2), step)) == 1
    assert rates(take_steps(step, 1).optimizer) == [1, 2]


def test_changed_code_of_a_schedule_is_noticed():
    saved = take_steps(build(lr_scheduler=partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 0.5**step)), 2)
    step = build(lr_scheduler=partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 2.0**step))
    assert len(resume(saved, step)) == 1
    assert rates(step.optimizer) == [4, 8]


def test_changed_option_keeps_the_momentum_and_the_running_estimates_of_each_group():
    saved = take_steps(build(optimizer=partial(group_per_weight, momentum=0.5)), 2)
    for group, estimate in zip(saved.optimizer.param_groups, (7, 8), strict=True):
        group["estimate"] = estimate
    step = build(optimizer=partial(group_per_weight, momentum=0.5, weight_decay=0.25))
    resume(saved, step)
    groups = step.optimizer.param_groups
    assert [(group["estimate"], group["weight_decay"]) for group in groups] == [(7, 0.25), (8, 0.25)]
    assert [step.optimizer.state[weight]["momentum_buffer"].item() for weight in step.parameters] == [4.5, 6]


def test_rate_that_the_optimizer_changed_is_restored():
    saved = build()
    saved.optimizer.param_groups[1]["lr"] = 0.125
    step = build()
    assert resume(saved, step) == []
    assert rates(step.optimizer) == [1, 0.125]


def test_schedule_that_ends_before_the_checkpoint_is_rejected():
    saved = take_steps(build(lr_scheduler=SCHEDULES["cycles the momentum"]), 6)
    with pytest.raises(ConfigurationError):
        resume(saved, build(lr_scheduler=partial(lr_scheduler.OneCycleLR, max_lr=2.0, total_steps=4)))


@pytest.mark.parametrize("lr", [1.0, 0.5])
@pytest.mark.parametrize("optimizer", [group_per_weight, lambda model, lr: SGD(model.parameters(), lr=lr)])
def test_parameter_without_saved_state_is_rejected(optimizer, lr):
    with pytest.raises(ConfigurationError, match="'b'"):
        resume(build(weights("a")), build(optimizer=partial(optimizer, lr=lr)))


def test_state_follows_the_names_into_other_groups():
    model = weights("abc")
    model["tied"] = model["a"]
    saved = SGD([{"params": [model["c"]], "lr": 0.5}, {"params": [model["a"], model["b"]], "lr": 0.25}], momentum=0.5)
    set_gradients(model.parameters(), 1, 2, 3)
    saved.step()
    state = optimizer_state_by_name(saved, dict(model.named_parameters(remove_duplicate=False)))
    assert [group["params"] for group in state["param_groups"]] == [["c"], ["a", "b"]]
    assert {name: entry["momentum_buffer"].item() for name, entry in state["state"].items()} == {"a": 1, "b": 2, "c": 3}

    stage = weights("bc")
    optimizer = SGD([{"params": [stage["b"]]}, {"params": [], "lr": 9}, {"params": [stage["c"]]}], momentum=0.5)
    load_optimizer_state_by_name(optimizer, dict(stage.named_parameters()), state)
    assert rates(optimizer) == [0.25, 9, 0.5]
    assert [optimizer.state[stage[name]]["momentum_buffer"].item() for name in "bc"] == [2, 3]
    assert len(optimizer.state) == 2


def test_optimizer_keeps_its_own_parameter_names():
    def named(model):
        return SGD(model.named_parameters())

    step = build(weights("b"), named)
    resume(build(optimizer=named), step)
    assert step.optimizer.param_groups[0]["param_names"] == ["b"]
