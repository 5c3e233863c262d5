"""Tasks that change their parameters outside the optimizer train as in a plain loop, or stop with the reason."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import GeartrainError, StrategyError, TaskError
from tests.tiers import matrix_case, slow

STEPS = 5
FIRST_CHANGE = 2
WIDTH = 6
FOREACH_AVERAGE = torch.optim.swa_utils.get_ema_multi_avg_fn(0.8)
DATA = torch.randn(2, 8, WIDTH, generator=torch.Generator().manual_seed(3))


class Layer(nn.Linear):
    """Calls `change` at the start of its forward pass, where FSDP has gathered its parameters."""

    change = None

    def forward(self, x):
        if self.change:
            self.change(self)
        return super().forward(x).tanh()


class Model(nn.Module):
    """Its first layer is a frozen teacher of the last. From step `FIRST_CHANGE` on, forward calls `change`."""

    def __init__(self, change=None):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(Layer(WIDTH, WIDTH) for _ in range(4))
        self.layers[0].requires_grad_(False)
        self.change = change
        self.calls = 0

    def forward(self, x):
        if self.change and self.calls >= FIRST_CHANGE:
            self.change(self, x)
        self.calls += 1
        for layer in self.layers:
            x = layer(x)
        return x


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)


def make_task(model, **options):
    return gt.Task(model=model, train_data=TensorDataset(*DATA), loss=loss, optimizer=optimizer, **options)


def train(strategy, model, run=None, **options):
    run = {"workers": 2, "batch": 8, "steps": STEPS, "engine": "simulated", "cluster": "ethernet-10g", **(run or {})}
    return gt.train(make_task(model, **options), strategy=strategy, **run)


def assert_matches_plain_loop(strategy, model, after_step=None, run=None, max_grad_norm=None):
    plain = model()
    sgd = optimizer(plain)
    for step in range(STEPS):
        sgd.zero_grad()
        loss(plain, DATA).backward()
        if max_grad_norm:
            nn.utils.clip_grad_norm_(plain.parameters(), max_grad_norm)
        sgd.step()
        if after_step:
            with torch.no_grad():
                after_step(plain, step)
    result = train(strategy, model, run, after_step=after_step, max_grad_norm=max_grad_norm)
    torch.testing.assert_close(result.model.state_dict(), plain.state_dict())


def teacher_and_student(model):
    return model.layers[0].weight, model.layers[3].weight


@torch.no_grad()
def average_in_place(model, _):
    teacher, student = teacher_and_student(model)
    teacher.lerp_(student, 0.2)


def average_through_data(model, _):
    teacher, student = teacher_and_student(model)
    teacher.data.mul_(0.8).add_(student.data, alpha=0.2)


def average_by_rebinding(model, _):
    teacher, student = teacher_and_student(model)
    teacher.data = 0.8 * teacher.data + 0.2 * student.data


def average_with_foreach(model, _):
    teacher, student = teacher_and_student(model)
    FOREACH_AVERAGE([teacher], [student], None)


def average_data_with_foreach(model, _):
    teacher, student = teacher_and_student(model)
    FOREACH_AVERAGE([teacher.data], [student.data], None)


def clamp_by_rebinding(model, _):
    weight = model.layers[1].weight
    weight.data = weight.data.clamp(-0.2, 0.2)


def normalize_columns(model, step):
    weight = model.layers[1].weight
    weight.mul_((1 + step / 10) / weight.norm(dim=0, keepdim=True))


AVERAGES = [
    average_in_place,
    average_through_data,
    average_by_rebinding,
    average_with_foreach,
    average_data_with_foreach,
]


@pytest.mark.parametrize(
    ("strategy", "change"),
    [
        *[("ddp", change) for change in AVERAGES],
        ("ddp", clamp_by_rebinding),
        ("peer_to_peer", clamp_by_rebinding),
        ("parameter_server", average_by_rebinding),
        ("ddp:activation_checkpoint=full", average_in_place),
        ("ddp", lambda model, _: model.layers[1].requires_grad_(model.calls > FIRST_CHANGE)),
    ],
)
def test_supported_change_in_forward_matches_plain_loop(strategy, change):
    assert_matches_plain_loop(strategy, partial(Model, change))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "change", "name"),
    [
        *[("fsdp", change, "layers.0.weight") for change in AVERAGES],
        slow("zero1", average_through_data, "layers.0.weight"),
        ("dear", average_in_place, "layers.0.weight"),
        ("dear", clamp_by_rebinding, "layers.1.weight"),
        ("parameter_server", clamp_by_rebinding, "layers.1.weight"),
        ("dpsgd", clamp_by_rebinding, "layers.1.weight"),
    ],
)
def test_unsupported_write_names_the_parameter_and_the_step(strategy, change, name):
    with pytest.raises(StrategyError, match=rf"(?s){name} in step {FIRST_CHANGE}.*after_step"):
        train(strategy, partial(Model, change))


@pytest.mark.parametrize("change", [average_in_place, average_by_rebinding])
def test_write_in_a_pipeline_is_rejected(change):
    with pytest.raises(StrategyError, match=r"(?s)modifies.*after_step"):
        train("pipeline", partial(Model, change))


@pytest.mark.parametrize("strategy", ["fsdp", "ddp:activation_checkpoint=full"])
def test_write_inside_a_block_is_rejected(strategy):
    def change(model, _):
        model.layers[1].change = lambda layer: layer.weight.data.mul_(0.9)

    with pytest.raises(StrategyError, match=f"weight in step {FIRST_CHANGE}"):
        train(strategy, partial(Model, change))


def unfreeze_and_freeze(model, step):
    """Acts in single steps, so a resumed run must remember what it did."""
    if step == 0:
        model.layers[0].bias.requires_grad_(True)
        model.layers[2].requires_grad_(False)
    if step == 1:
        model.layers[0].weight.requires_grad_(True)


@pytest.mark.parametrize("strategy", ["ddp", "ddp:overlap=false", "ddp:activation_checkpoint=full"])
def test_unfreezing_in_forward_matches_plain_loop(strategy):
    assert_matches_plain_loop(strategy, partial(Model, lambda model, _: model.layers[0].requires_grad_(True)))


@pytest.mark.parametrize(
    ("strategy", "workers"), [("single", 1), ("ddp:bucket_size=100B,exchange=ring,num_microbatches=2", 3)]
)
def test_unfreezing_after_a_step_matches_plain_loop_with_clipping(strategy, workers):
    assert_matches_plain_loop(strategy, Model, unfreeze_and_freeze, {"workers": workers}, max_grad_norm=0.05)


@pytest.mark.extended
def test_a_resumed_run_keeps_what_was_frozen_and_unfrozen(tmp_path):
    run = {"out": tmp_path, "resume": True}
    train("ddp", Model, {**run, "steps": 3}, after_step=unfreeze_and_freeze)
    with pytest.raises(GeartrainError):
        train("fsdp", Model, run, after_step=unfreeze_and_freeze)
    assert_matches_plain_loop("ddp", Model, unfreeze_and_freeze, {**run, "workers": 4})


@pytest.mark.parametrize("others_unfreeze", [True, False])
def test_workers_that_unfreeze_different_parameters_stop(others_unfreeze):
    def change(model, _):
        if torch.distributed.get_rank() == 0:
            model.layers[0].weight.requires_grad_(True)
        elif others_unfreeze:
            model.layers[0].bias.requires_grad_(True)

    def build():
        return Model(change if torch.distributed.is_initialized() else None)

    with pytest.raises(GeartrainError, match=r"unfreeze|unfrozen"):
        train("ddp", build)


def test_unfreezing_a_parameter_that_the_optimizer_lacks_is_rejected():
    task = gt.Task(
        model=Model,
        train_data=TensorDataset(*DATA),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1),
        after_step=unfreeze_and_freeze,
    )
    with pytest.raises(TaskError, match=r"layers\.0\.bias"):
        gt.train(task, steps=2, batch=8, engine="simulated")


@pytest.mark.parametrize("strategy", ["fsdp", "local_sgd", "parameter_server", "pipeline"])
def test_unfreezing_is_rejected(strategy):
    with pytest.raises(StrategyError, match=r"layers\.0\.weight was frozen"):
        train(strategy, partial(Model, lambda model, _: model.layers[0].requires_grad_(True)))


def test_freezing_a_shard_is_rejected():
    with pytest.raises(StrategyError, match=rf"layers\.1\.weight is frozen in step {FIRST_CHANGE}"):
        train("fsdp", partial(Model, lambda model, _: model.layers[1].requires_grad_(False)))


class LateLearner(Model):
    def forward(self, x):
        self.calls += 1
        with torch.set_grad_enabled(self.calls > FIRST_CHANGE):
            x = self.layers[1](self.layers[0](x))
        return self.layers[3](self.layers[2](x))


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_the_advised_way_to_unfreeze_matches_plain_loop(strategy):
    assert_matches_plain_loop(strategy, LateLearner)


def test_write_that_depends_on_the_local_batch_is_rejected():
    def change(model, x):
        model.layers[0].bias.data.lerp_(x.mean(0), 0.1)

    with pytest.raises(StrategyError, match=rf"layers\.0\.bias.*step {FIRST_CHANGE}.*differs"):
        train("ddp", partial(Model, change))


def test_a_late_divergence_is_found_before_the_end(monkeypatch):
    monkeypatch.setattr("geartrain.trainer.loop.parameter_guard._MAX_STEPS_BETWEEN_COMPARISONS", 3)
    monkeypatch.setattr("geartrain.trainer.loop.parameter_guard._MAX_PARAMETERS_PER_TURN", 1)

    def change(model, x):
        average_through_data(model, x)
        model.layers[0].bias.data.lerp_(x.mean(0), 0.1 * (model.calls > 8))

    with pytest.raises(StrategyError, match=r"layers\.0\.bias.*after step 11 "):
        train("ddp", partial(Model, change), {"steps": 15})


@pytest.mark.extended
def test_write_in_every_microbatch_gets_a_note():
    result = train("parallel:dp_replicate=2,num_microbatches=2", partial(Model, average_through_data))
    assert any("layers.0.weight" in note for note in result.notes)


@pytest.mark.extended
def test_reading_data_is_not_a_write():
    def read(model, _):
        weight = model.layers[0].weight
        weight.data.clone().mul_(2)

    assert_matches_plain_loop("fsdp", partial(Model, read))


@pytest.mark.parametrize(
    ("strategy", "after_step"),
    [
        *[("fsdp", change) for change in (*AVERAGES, clamp_by_rebinding, normalize_columns)],
        *[(strategy, normalize_columns) for strategy in ("ddp", "zero1", "dear", "peer_to_peer")],
        *[(strategy, average_by_rebinding) for strategy in ("ddp", "zero2", "parameter_server")],
        ("peer_to_peer", clamp_by_rebinding),
    ],
)
def test_after_step_matches_plain_loop(strategy, after_step):
    assert_matches_plain_loop(strategy, Model, after_step)


@pytest.mark.parametrize("strategy", ["pipeline", "parameter_server"])
def test_after_step_is_rejected_where_it_would_be_lost(strategy):
    with pytest.raises(StrategyError, match="after_step"):
        train(strategy, Model, after_step=normalize_columns)


def copy_teacher(model, _):
    model.layers[0] = copy.deepcopy(model.layers[3]).requires_grad_(False)


def replace_weight(model, _):
    model.layers[1].weight = nn.Parameter(model.layers[1].weight / 2)


def prune_weight(model, _):
    prune.l1_unstructured(model.layers[1], "weight", 0.5)


@pytest.mark.parametrize(
    ("strategy", "after_step"), [("fsdp", replace_weight), ("ddp", replace_weight), ("ddp", prune_weight)]
)
def test_after_step_must_keep_the_parameter_objects(strategy, after_step):
    with pytest.raises(StrategyError, match=r"layers\.1\.weight in step 0"):
        train(strategy, Model, after_step=after_step)


def test_a_frozen_teacher_may_be_copied_anew():
    assert_matches_plain_loop("ddp", Model, copy_teacher)


def test_after_step_must_take_the_model_and_the_step():
    with pytest.raises(TaskError, match="after_step"):
        make_task(Model, after_step=lambda model: None)


class UnseededModel(Model):
    def __init__(self):
        super().__init__()
        generator = torch.Generator()
        generator.seed()
        nn.init.normal_(self.layers[2].bias, generator=generator)


@pytest.mark.parametrize("strategy", ["ddp", "peer_to_peer", "parameter_server"])
def test_different_initial_weights_are_rejected(strategy):
    with pytest.raises(StrategyError, match=r"different weights for layers\.2\.bias"):
        train(strategy, UnseededModel)


@pytest.mark.extended
def test_foreach_write_to_shards_is_seen_in_real_processes():
    # The simulator's dispatch mode counts these writes by itself.
    with pytest.raises(StrategyError, match=rf"layers\.0\.weight in step {FIRST_CHANGE}"):
        gt.train(make_task(partial(Model, average_with_foreach)), strategy="fsdp", workers=2, batch=8, steps=STEPS)


def limit_norm(model, _):
    weight = model.layers[1].weight
    weight.div_(max(1.0, weight.norm().item()))


def clamp_to_largest(model, _):
    weight = model.layers[1].weight
    weight.clamp_(max=0.8 * float(weight.abs().max()))


def accumulate_gradient(model, _):
    teacher, student = teacher_and_student(model)
    if student.grad is not None:
        teacher.add_(student.grad)


def scale_by_first_row(model, _):
    weight = model.layers[1].weight
    weight.mul_(1 + weight[0].mean().item())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "after_step"),
    [
        matrix_case(strategy, after_step, in_ci=strategy == "fsdp" or after_step is accumulate_gradient)
        for strategy in ("fsdp", "zero1")
        for after_step in (limit_norm, clamp_to_largest, accumulate_gradient, scale_by_first_row)
    ],
)
def test_after_step_reads_whole_tensors_from_shards(strategy, after_step):
    assert_matches_plain_loop(strategy, Model, after_step)


@pytest.mark.parametrize("select", [lambda w: w[0], lambda w: w.data[1:3], lambda w: w[0].data[:2]])
def test_write_to_gathered_rows_is_rejected(select):
    with pytest.raises(StrategyError):
        train("fsdp", Model, after_step=lambda model, _: select(model.layers[1].weight).zero_())


def test_write_to_a_column_of_shards_matches_plain_loop():
    assert_matches_plain_loop("fsdp", Model, lambda model, _: model.layers[1].weight[:, 0].zero_())


class Annealed(Model):
    def __init__(self):
        super().__init__()
        self.temperature = 1.0
        self.dropout = nn.Dropout(0.5)
        self.register_buffer("gain", torch.ones(()), persistent=False)

    def forward(self, x):
        return super().forward(self.dropout(x)) * self.gain / self.temperature


def anneal(model, step):
    model.temperature *= 0.9
    model.gain.mul_(1.1)
    if step == 0:
        model.dropout.eval()


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [slow("ddp"), "fsdp"])
def test_attributes_that_after_step_changes_survive_resumes(strategy, tmp_path):
    for steps in (2, 3, STEPS):
        resumed = train(strategy, Annealed, {"steps": steps, "out": tmp_path, "resume": True}, after_step=anneal)
    assert resumed.resumed_from == 3
    torch.testing.assert_close(
        resumed.model.state_dict(), train(strategy, Annealed, after_step=anneal).model.state_dict()
    )
