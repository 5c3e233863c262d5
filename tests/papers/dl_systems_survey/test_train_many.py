"""Tests of `train_many`: each model trains as if alone, and the devices stay busy."""

import functools
from itertools import pairwise, permutations

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.papers.dl_systems_survey.multi_model_offload.scheduler import LongestRemainingTimeScheduler
from tests.strategies.model_parallel.execution import test_offloading as offloading

SIMULATED = {"engine": "simulated", "cluster": "dgx-a100"}
SAMPLES = torch.linspace(-1, 1, 96).view(24, 4)


def make_task(lr, dropout=0.3, optimizer=torch.optim.SGD):
    return gt.Task(
        model=lambda: nn.Sequential(
            nn.Linear(4, 8), nn.Dropout(dropout), nn.BatchNorm1d(8), nn.Linear(8, 4), nn.Dropout(dropout)
        ),
        train_data=list(SAMPLES),
        loss=lambda model, batch: (model(batch) - batch).square().mean(),
        optimizer=lambda model: optimizer(model.parameters(), lr=lr, momentum=0.9),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        shuffle=False,
    )


TASKS = {f"lr={lr}": make_task(lr) for lr in (0.01, 0.03, 0.1)}


@functools.cache
def solo_run(name, steps):
    return gt.train(TASKS[name], steps=steps, batch=4, **SIMULATED)


def assert_equals_solo_run(result, task):
    """`task` is a task, or the name of one of `TASKS`, whose solo runs the tests share."""
    if isinstance(task, str):
        solo = solo_run(task, result.steps)
    else:
        solo = gt.train(task, steps=result.steps, batch=4, **SIMULATED)
    assert result.quality.losses == solo.quality.losses
    torch.testing.assert_close(result.model.state_dict(), solo.model.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("engine", [SIMULATED, pytest.param({}, marks=[pytest.mark.multi, pytest.mark.extended])])
def test_models_that_change_devices_within_a_step_equal_solo_runs_bitwise(engine):
    trained = gt.train_many(TASKS, steps=4, layer_groups=3, batch=4, workers=2, **engine)
    for name in TASKS:
        assert_equals_solo_run(trained.results[name], name)
        turns = [row for row in trained.schedule if row["name"] == name]
        if engine:  # the clocks of real ranks differ slightly
            assert [row["group"] for row in turns] == [None, 0, 1, 2, 1, 0, None] * 4 + [None]
            assert all(first["end_time"] <= second["start_time"] for first, second in pairwise(turns))
    assert not engine or len({(row["name"], row["worker"]) for row in trained.schedule}) > len(TASKS)
    work = sum(row["end_time"] - row["start_time"] for row in trained.schedule if row["phase"] != "update")
    assert not engine or work / 2 <= trained.total_time < 1.1 * work / 2


@pytest.mark.extended
def test_transformer_with_tied_weights_and_clipping_equals_its_solo_run_bitwise():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=24, n_positions=8, n_embd=16, n_layer=3, n_head=2)
    task = gt.Task(
        model=lambda: transformers.GPT2LMHeadModel(config),
        train_data=list(torch.arange(96).view(12, 8) * 7 % 23),
        loss=lambda model, batch: model(batch, labels=batch).loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
        max_grad_norm=0.1,
    )
    trained = gt.train_many({"gpt2": task}, steps=2, layer_groups=3, batch=4, **SIMULATED)
    assert_equals_solo_run(trained.results["gpt2"], task)


@pytest.mark.extended
def test_copies_are_charged_and_prefetched():
    setup = {"engine": "simulated", "cluster": offloading.make_cluster(link=1e5)}
    trained = gt.train_many({"mlp": offloading.TASK}, steps=1, layer_groups=3, batch=1, **setup)
    # Five groups of two layers come in and three go out. Two of those overlap with a prefetch.
    assert trained.total_time == pytest.approx((5 + 3 - 2) * 2 * offloading.LAYER_BYTES / 1e5, rel=0.01)


def test_model_with_the_longest_remaining_time_goes_first():
    scheduler, order = LongestRemainingTimeScheduler([9, 9, 18], num_groups=2, num_devices=1), []
    for _ in range(30):
        turn = scheduler.assign_free_devices()[0]
        order.append(turn.model)
        scheduler.complete_work_item(turn.model, (1.0, 9.0, 2.0)[turn.model], is_last=False)
        if turn.phase == "backward":
            scheduler.record_gradient_copy(turn.model)
        for update in scheduler.start_ready_optimizer_steps():
            scheduler.complete_work_item(update.model, 0.0, is_last=False)
    assert order[:3] == [0, 1, 2] and order[18:].count(1) >= 9


@pytest.mark.extended
def test_updates_overlap_with_other_models_unless_they_draw_random_numbers():
    class NoisySGD(torch.optim.SGD):
        def step(self):
            self.param_groups[0]["params"][0].grad.add_(torch.randn(()))
            super().step()

    tasks = {"noisy": make_task(0.1, optimizer=NoisySGD), "plain": make_task(0.1)}
    setup = {"engine": "simulated", "cluster": offloading.make_cluster(cpu=1e4)}
    trained = gt.train_many(tasks, steps=3, layer_groups=2, batch=4, **setup)
    overlapped = {
        update["name"]
        for update, other in permutations(trained.schedule, 2)
        if (update["phase"], other["phase"]) == ("update", "backward")
        and update["start_time"] < other["end_time"] < update["end_time"]
    }
    assert overlapped == {"plain"}
    assert_equals_solo_run(trained.results["noisy"], tasks["noisy"])


class OptimisticSGD(torch.optim.Optimizer):
    """Assigns to `p.data` and keeps `p.grad`, as hand-written optimizers often do."""

    update_scope = "element"

    def __init__(self, parameters, lr, momentum):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data = p.data - self.param_groups[0]["lr"] * (2 * p.grad - self.state[p].get("previous", p.grad))
            self.state[p]["previous"] = p.grad


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"layer_groups": 2}, {"strategy": "fsdp:cpu_offload=true"}])
def test_optimizer_that_replaces_tensors_equals_a_plain_loop(options):
    task = make_task(0.1, dropout=0.0, optimizer=OptimisticSGD)
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    scheduler = task.build_scheduler(optimizer)
    for batch in SAMPLES.split(4)[:3]:
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        optimizer.step()
        scheduler.step()
    trained = gt.train_many({"a": task}, steps=3, batch=4, **options, **SIMULATED).results["a"]
    torch.testing.assert_close(trained.model.state_dict(), model.state_dict())


class MovingCodebook(nn.Linear):
    def forward(self, inputs):
        self.bias.data = self.bias.data.lerp(inputs.detach().mean(0), 0.1)
        return super().forward(inputs)


@pytest.mark.parametrize(
    ("options", "layer", "change", "message"),
    [
        ({"layer_groups": 2}, nn.Linear, lambda p: p.requires_grad_(False), "changes requires_grad of 0.weight"),
        ({"layer_groups": 2}, nn.Linear, lambda p: p.register_hook(torch.neg), "gradient hook"),
        ({"strategy": "fsdp:cpu_offload=true"}, nn.Linear, lambda p: p.register_hook(torch.neg), "gradient hook"),
        ({"strategy": "fsdp:cpu_offload=true"}, MovingCodebook, lambda p: None, "modifies 0.bias"),
    ],
)
def test_changes_that_offloaded_parameters_would_miss_are_rejected(options, layer, change, message):
    def make_optimizer(model):
        change(model[0].weight)
        return torch.optim.SGD(model.parameters())

    task = gt.Task(
        model=lambda: nn.Sequential(layer(4, 4), nn.Linear(4, 4)),
        train_data=list(SAMPLES),
        loss=lambda model, batch: model(batch).mean(),
        optimizer=make_optimizer,
    )
    with pytest.raises(StrategyError, match=message):
        gt.train_many({"a": task}, steps=1, batch=4, **options, **SIMULATED)


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"layer_groups": 2}, {"strategy": "fsdp:cpu_offload=true", "workers": 2}])
def test_diverged_model_does_not_stop_a_plain_loop_equivalent(options):
    task = make_task(0.1, dropout=0.0)
    trained = gt.train_many({"bad": make_task(1e30), "good": task}, steps=6, batch=4, **options, **SIMULATED)
    assert "bad: stopped" in repr(trained) and list(trained.results) == ["good"]
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    scheduler = task.build_scheduler(optimizer)
    for batch in SAMPLES.split(4):
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(trained.results["good"].model.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("layer_groups", [None, 2])
def test_runs_resume_together_or_alone_and_are_not_overwritten(tmp_path, layer_groups):
    options = {"batch": 4, **SIMULATED}
    gt.train_many(TASKS, steps=2, workers=2, layer_groups=layer_groups, out=tmp_path, **options)
    with pytest.raises(ConfigurationError, match="resume"):
        gt.train_many(TASKS, steps=4, out=tmp_path, **options)
    alone = gt.train(TASKS["lr=0.1"], steps=4, out=tmp_path / "lr=0.1", resume=True, **options)
    assert_equals_solo_run(alone, "lr=0.1")
    resumed = gt.train_many(
        TASKS, steps=4, workers=4, layer_groups=layer_groups, out=tmp_path, resume=True, **SIMULATED
    )
    for name in TASKS:
        assert_equals_solo_run(resumed.results[name], name)
    replaced = gt.train_many(TASKS, steps=1, out=tmp_path, overwrite=True, **options)
    assert all(list(result.quality.losses) == [1] for result in replaced.results.values())
    assert [path.name for path in tmp_path.glob("lr=0.1/checkpoints/step-*")] == ["step-00000001"]
    page = gt.write_report(tmp_path).read_text()
    assert page.count("<h2>Training</h2>") == len(TASKS) and "<h2>Result</h2>" not in page


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"tasks": ["digits"]}, "a dict of tasks"),
        ({"tasks": {"../up": "digits"}}, "cannot name a folder"),
        ({"layer_groups": 1}, "layer_groups"),
        ({"layer_groups": 9, "batch": 4}, "does not split into 9"),
        ({"layer_groups": 2, "strategy": "fsdp"}, "leave out"),
        ({"layer_groups": 2, "batch": 4, "workers": 16}, "one machine"),
        ({"strategy": "parameter_server"}, "several ranks"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, message):
    with pytest.raises(ConfigurationError, match=message):
        gt.train_many(**{"tasks": TASKS, "steps": 2, **SIMULATED, **arguments})
