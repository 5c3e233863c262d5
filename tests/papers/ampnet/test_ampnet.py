"""`ampnet` against autograd and plain training loops, on sequences, trees and graphs."""

import random
from collections import Counter
from functools import cache
from statistics import fmean

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from examples.dynamic_models import graphs, sequences, trees
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.papers.ampnet.call_graph import trace_submodule_calls
from geartrain.papers.ampnet.executor import DataflowExecutor
from geartrain.papers.ampnet.messages import MessageKind
from geartrain.papers.ampnet.model_check import choose_submodules
from geartrain.papers.ampnet.placement import SubmodulePlacement
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, StepRunner, plain_loop

CPU = torch.device("cpu")


def sgd(lr):
    return lambda model: torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)


def four_layers():
    return nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(8, 8), nn.ReLU(inplace=True))))


def vectors(model=four_layers, optimizer=None):
    data = list(torch.randn(64, 8, generator=torch.Generator().manual_seed(0)))
    return gt.Task(model=model, train_data=data, loss=lambda m, x: F.mse_loss(m(x), x), optimizer=optimizer or sgd(0.1))


class CustomForward(nn.Module):
    """A few layers that `connect(self, x)` combines."""

    def __init__(self, connect):
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.cell = nn.LSTMCell(8, 8)
        self.last = nn.LSTMCell(8, 8)
        self.connect = connect

    def forward(self, x):
        return self.connect(self, x)


def fan_out_and_regroup(model, x):
    shared = model.first(x)
    left, right = shared.chunk(2, dim=1)
    hidden, _ = model.last(torch.cat([left, right], dim=1), model.cell(shared))
    return hidden.view(shared.shape) + shared


def regrouped(**options):
    return vectors(lambda: CustomForward(fan_out_and_regroup), **options)


def multiply_two_towers(model, x):
    """Both towers read only the data, so a micro-batch starts on two ranks."""
    hidden, _ = model.last(x, model.cell(x))
    return model.first(x) * hidden


def two_towers(**options):
    return vectors(lambda: CustomForward(multiply_two_towers), **options)


TASKS = [vectors, regrouped, two_towers, sequences, trees, graphs]


def trained_weights(text, task, workers=3, engine=SIMULATED, steps=2):
    parse(text).check_task(task, workers)
    return engine.run(StepRunner(parse(text), task, steps, 4), CLUSTER, workers=workers).results[0]["weights"]


@pytest.mark.parametrize("make_task", TASKS)
def test_one_in_flight_equals_plain_sgd(make_task):
    weights = trained_weights("ampnet:max_in_flight=1", make_task(optimizer=sgd(0.4)))
    torch.testing.assert_close(weights, plain_loop(make_task(optimizer=sgd(0.1)), steps=8, batch=1))


@pytest.mark.parametrize("replicas", [1, 3])
def test_one_update_per_step_equals_plain_minibatch_sgd(replicas):
    task = graphs(optimizer=sgd(0.1))
    weights = trained_weights(f"ampnet:grads_per_update=999,replicas={replicas}", task, workers=4, steps=1)
    torch.testing.assert_close(weights, plain_loop(task, steps=1, batch=4))


def check_overlapping_batches(engine):
    """Without updates in between, two batches of four give twice the gradient of one batch of eight."""
    weights = trained_weights("ampnet:grads_per_update=999,replicas=2", regrouped(optimizer=sgd(0.1)), engine=engine)
    torch.testing.assert_close(weights, plain_loop(regrouped(optimizer=sgd(0.2)), steps=1, batch=8))


def test_overlapping_batches_give_the_gradient_of_both():
    check_overlapping_batches(SIMULATED)


@pytest.mark.multi
@pytest.mark.extended
def test_overlapping_batches_on_real_processes():
    check_overlapping_batches(real_engine())


def test_steps_report_the_losses_of_the_microbatches_that_they_finish():
    task = vectors(optimizer=sgd(0.0))
    results = SIMULATED.run(StepRunner(parse("ampnet:max_in_flight=3"), task, 5, 1), CLUSTER, workers=5).results
    batches = task.batches(0, 1, 1, seed=3)
    expected = [task.batch_loss(task.build_model(0), batches.take()).item() for _ in range(3)]
    assert all(result["losses"] == pytest.approx([None, None, *expected]) for result in results)


def test_nonfinite_loss_in_the_final_drain_is_an_error():
    trainer = Trainer(strategy=parse("ampnet:max_in_flight=2"), task=vectors(optimizer=sgd(1e30)), steps=2, batch=1)
    with pytest.raises(NonFiniteLossError):
        SIMULATED.run(trainer, CLUSTER, workers=1)


@pytest.mark.parametrize("max_in_flight", [2, 8])
@pytest.mark.parametrize("make_task", TASKS)
def test_any_interleaving_gives_autograd_gradients_and_answers_every_message(make_task, max_in_flight):
    task = make_task()
    rng = random.Random(max_in_flight)
    model = task.build_model(0)
    batch = task.example_batch(12)
    if make_task is sequences:
        assert any(len(digits) == 0 for digits, _ in batch.data)
    placement = SubmodulePlacement(task, model, choose_submodules(task, model, 3, 1).names)
    placement.assign_to_ranks(3, 1, CPU)
    in_transit = []
    delivered = []
    options = {
        "num_ranks": 3,
        "max_in_flight": max_in_flight,
        "send": lambda *addressed: in_transit.append(addressed),
        "on_gradient": lambda *_: None,
        "priority": lambda *_: rng.random(),
    }
    executors = [DataflowExecutor(placement=placement, rank=rank, device=CPU, **options) for rank in range(3)]
    traced = [trace_submodule_calls(task, model, placement.module_names, part) for part in batch.split(8)]
    unaware = executors.copy()  # messages may reach a rank before it has loaded their batch
    while (ready := [executor for executor in executors if executor.has_runnable_node]) or in_transit or unaware:
        if unaware and (not ready or rng.random() < 0.1):
            unaware.pop(rng.randrange(len(unaware))).add_batch(traced)
        elif in_transit and (not ready or rng.random() < 0.3):
            rank, message = in_transit.pop(rng.randrange(len(in_transit)))
            executors[rank].receive(message)
            delivered.append(message)
        else:
            rng.choice(ready).run_next_ready_node()
        assert len({microbatch for executor in executors for microbatch, _ in executor.saved}) <= max_in_flight

    assert all(all(map(executor.has_finished, range(8))) and not executor.saved for executor in executors)
    forward = Counter((m.microbatch, m.source, m.target) for m in delivered if m.kind == MessageKind.FORWARD)
    backward = Counter((m.microbatch, m.target, m.source) for m in delivered if m.kind == MessageKind.BACKWARD)
    assert forward == backward and set(forward.values()) == {1}
    loss = task.batch_loss(model, batch)
    loss.backward()
    for executor in executors:
        losses = [executor.pop_loss(microbatch) for microbatch in range(8)]
        assert sum(part.mean * part.num_items for part in losses) / 12 == pytest.approx(loss.item(), rel=1e-5)
    gradients = {parameter: gradient for node in placement.units for parameter, gradient in node.gradients.items()}
    torch.testing.assert_close([gradients[p] for p in model.parameters()], [p.grad for p in model.parameters()])


@cache
def step_statistics(options, workers=4):
    """Return the time and logged values of a step of four equal layers, on devices that are limited by compute."""
    trainer = Trainer(strategy=parse(f"ampnet:num_microbatches=16,{options}"), task=vectors(), steps=2, batch=32)
    steps = [log.steps[1] for log in SimulatedEngine(Roofline(1e-9)).run(trainer, CLUSTER, workers=workers).logs]
    means = {name: fmean(step.values[name] for step in steps) for name in ("staleness", "peak_saved_calls")}
    return {**means, "seconds": steps[0].end - steps[0].begin}


@pytest.mark.extended
def test_speedup_follows_microbatches_in_flight_up_to_pipeline_depth():
    serial, two, eight, sixteen = (step_statistics(f"max_in_flight={count}")["seconds"] for count in (1, 2, 8, 16))
    assert 1.6 < serial / two <= 2.05
    # One micro-batch in flight already overlaps updates with backward, so the depth is measured against one worker.
    assert 3 < step_statistics("max_in_flight=1", workers=1)["seconds"] / eight <= 4
    assert sixteen == pytest.approx(eight, rel=0.1)


@pytest.mark.extended
def test_throughput_does_not_depend_on_where_batches_end():
    def seconds_for_last_microbatches(per_batch):
        strategy = parse(f"ampnet:num_microbatches={per_batch},max_in_flight=4")
        trainer = Trainer(strategy=strategy, task=vectors(), steps=24 // per_batch, batch=2 * per_batch)
        steps = SimulatedEngine(Roofline(1e-9)).run(trainer, CLUSTER, workers=4).logs[0].steps
        return steps[-1].end - steps[len(steps) // 2 - 1].end

    assert seconds_for_last_microbatches(1) == pytest.approx(seconds_for_last_microbatches(12), rel=0.05)


@pytest.mark.extended
def test_staleness_rises_with_microbatches_in_flight_and_falls_with_rarer_updates():
    serial, two, eight = (step_statistics(f"max_in_flight={count}")["staleness"] for count in (1, 2, 8))
    assert 0 == serial < two <= 1 < eight <= 7
    assert step_statistics("max_in_flight=8,grads_per_update=4")["staleness"] < eight / 2


def test_backward_first_lowers_staleness_and_saved_activations():
    default = step_statistics("max_in_flight=8")
    fifo = step_statistics("max_in_flight=8,backward_first=false")
    assert default["staleness"] < fifo["staleness"]
    assert default["peak_saved_calls"] < fifo["peak_saved_calls"]


def bert():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 4}
    config = transformers.BertConfig(vocab_size=50, hidden_dropout_prob=0, attention_probs_dropout_prob=0, **sizes)
    return transformers.BertForSequenceClassification(config)


def bert_loss(model, ids):
    return model(input_ids=ids, attention_mask=(ids > 5).long(), labels=ids[:, 0] % 2).loss


def gpt2():
    transformers = pytest.importorskip("transformers")
    dropout = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    config = transformers.GPT2Config(vocab_size=50, n_embd=16, n_layer=4, n_head=2, **dropout)
    return transformers.GPT2LMHeadModel(config)


def gpt2_loss(model, ids):
    return model(input_ids=ids, labels=ids).loss


@pytest.mark.extended
@pytest.mark.parametrize(
    ("build", "loss", "stack"), [(bert, bert_loss, "bert.encoder.layer"), (gpt2, gpt2_loss, "transformer.h")]
)
def test_layers_of_a_transformer_are_spread_over_the_workers(build, loss, stack):
    tokens = list(torch.randint(50, (16, 6), generator=torch.Generator().manual_seed(0)))
    task = gt.Task(model=build, train_data=tokens, loss=loss, optimizer=sgd(0.1))
    model = task.build_model(0)
    placement = SubmodulePlacement(task, model, choose_submodules(task, model, 2, 1).names)
    placement.assign_to_ranks(2, 1, CPU)
    ranks = [unit.ranks for unit in placement.units if unit.module_names[0].startswith(stack)]
    assert ranks == [[0], [0], [1], [1]]

    main = StepRunner(parse("ampnet:grads_per_update=999,num_microbatches=2"), task, 1, 4)
    weights = SIMULATED.run(main, CLUSTER, workers=2).results[0]["weights"]
    torch.testing.assert_close(weights, plain_loop(task, steps=1, batch=4))


class ScaledStack(nn.Module):
    """Uses a parameter of its own between its layers."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(8))
        self.layers = nn.ModuleList([nn.Linear(8, 8), nn.Linear(8, 8)])

    def forward(self, x):
        return self.layers[1](self.scale * self.layers[0](x))


def test_a_child_whose_code_cannot_be_traced_stays_whole():
    def build():
        model = CustomForward(multiply_two_towers)
        model.first = ScaledStack()
        return model

    task = vectors(build)
    choice = choose_submodules(task, task.build_model(0), 3, 1)
    assert choice.names == ("first", "cell", "last") and len(choice.notes) == 1
    weights = trained_weights("ampnet:grads_per_update=999", task, steps=1)
    torch.testing.assert_close(weights, plain_loop(task, steps=1, batch=4))


def double_in_place(model, x, select=lambda hidden: hidden):
    hidden = model.first(x)
    select(hidden).mul_(2)
    return hidden


@pytest.mark.parametrize(
    ("connect", "reason"),
    [
        (lambda model, x: model.first(x) if model.first(x).sum() > 0 else x, "control flow"),
        (lambda model, x: model.first(x) @ model.first.weight.T, "parameter outside"),
        (lambda model, x: torch.zeros_like(x).add_(model.first(x)), "add_"),
        (double_in_place, "in place"),
        (lambda model, x: double_in_place(model, x, lambda hidden: hidden[:, :4]), "in place"),
        (lambda model, x: (y := model.first(x))[:].mul_(2) + y, "first.weight"),
        (lambda model, x: x * len(model.first(x).relu().nonzero()), "torch.fx"),
    ],
)
def test_unsuitable_model_is_rejected(connect, reason):
    with pytest.raises(StrategyError, match=reason) as error:
        parse("ampnet").check_task(vectors(lambda: CustomForward(connect)), 2)
    assert str(error.value).count("cannot train") == 1


def loop_over_activation_shapes(model, x):
    hidden = model.first(x)
    assert hidden.dim() == 2
    rows = torch.stack([model.cell(row)[0] for row in hidden])
    return torch.stack([rows[index] for index in range(len(rows))]) + sum(range(hidden.shape[1])) / 100


def test_shape_inference_leaves_buffers_unchanged():
    model = CustomForward(loop_over_activation_shapes)
    model.first = nn.BatchNorm1d(8)
    trace_submodule_calls(vectors(), model, ["first", "cell"], vectors().example_batch(4))
    torch.testing.assert_close(model.first.state_dict(), nn.BatchNorm1d(8).state_dict())


def stop_gradient_while_training(model, x):
    hidden = model.first(x)
    with torch.set_grad_enabled(not model.training):
        target = model.cell(hidden)[0]
    return hidden + target


@pytest.mark.parametrize("connect", [loop_over_activation_shapes, stop_gradient_while_training])
def test_code_between_submodules_may_use_shapes_and_no_grad(connect):
    task = vectors(lambda: CustomForward(connect))
    weights = trained_weights("ampnet:grads_per_update=999,num_microbatches=2", task, steps=1)
    torch.testing.assert_close(weights, plain_loop(task, steps=1, batch=4))


@pytest.mark.extended
def test_losses_of_microbatches_that_a_checkpoint_drains_are_reported(tmp_path):
    task = vectors(optimizer=sgd(0.0))
    options = {"workers": 2, "batch": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    expected = gt.train(task, strategy="ddp", steps=2, **options).quality.losses
    options |= {"strategy": "ampnet", "out": tmp_path, "checkpoint_every": 1}
    gt.train(task, steps=2, **options)
    losses = gt.train(task, steps=3, resume=True, **options).quality.losses
    # Both micro-batches of a step are still in flight at its end.
    assert losses == pytest.approx({2: expected[1], 3: expected[2]})


def test_replicated_tree_model_resumes_exactly():
    report = gt.check_strategies(trees(), strategies="ampnet:replicas=2", workers=3, steps=2, batch=4)
    assert report.status == "unverified", str(report)  # no check has failed, but none knows its update rule
    assert [outcome.status for outcome in report.outcomes if outcome.check == "resume"] == ["passed"]


@pytest.mark.slow
@pytest.mark.parametrize("make_task", [trees, graphs])
def test_reaches_accuracy_of_plain_training(make_task):
    options = {"batch": 8, "steps": 80, "engine": "simulated", "cluster": "ethernet-100g"}
    plain = gt.train(make_task().with_lr_scale(4), strategy="single", workers=1, **options).quality.metrics["accuracy"]
    assert gt.train(make_task(), strategy="ampnet", workers=3, **options).quality.metrics["accuracy"] > max(
        0.97, plain - 0.01
    )
