"""`ddp:delay=1` in a user's loop, against a plain loop of its rule."""

import copy
import math
import pickle

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from geartrain.common.errors import RunError
from geartrain.integrations.loop_adapter import TrainingLoopAdapter
from tests.comm.gradients import plain_look_ahead as plain
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER

STRATEGY = "ddp:delay=1,bucket_size=64B"
INPUTS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))


class Subclass(torch.optim.SGD):
    """An unknown optimizer, whose step runs the hooks twice."""

    def step(self, closure=None):
        return super().step(closure)


class Parts:
    """A model with two optimizers and their schedulers."""

    def __init__(self):
        self.model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
        generator = torch.Generator().manual_seed(1)
        for parameter in self.model.parameters():
            parameter.data.copy_(torch.randn(parameter.shape, generator=generator) / 2)
        self.optimizers = [
            torch.optim.AdamW(self.model[0].parameters(), lr=0.05),
            Subclass(self.model[2].parameters(), lr=0.5, momentum=0.9),
        ]
        self.schedulers = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8) for optimizer in self.optimizers]

    def attach(self, ctx, strategy=STRATEGY, **options):
        return gt.attach(self.model, self.optimizers, strategy=strategy, ctx=ctx, schedulers=self.schedulers, **options)

    def update(self, clip=None):
        (clip or clip_gradients)(self.model)
        for optimizer, scheduler in zip(self.optimizers, self.schedulers, strict=True):
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    def train(self, ctx, steps, clip=None):
        for step in steps:
            mean_loss(self.model, samples(step, ctx.rank)).backward()
            self.update(clip)

    def weights(self):
        return [parameter.detach().clone() for parameter in self.model.parameters()]


def clip_gradients(model):
    nn.utils.clip_grad_value_(model[0].parameters(), 0.05)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0, norm_type=1)


def mean_loss(model, inputs):
    return nn.functional.mse_loss(model(inputs), inputs.roll(1, 1).sin())


def samples(step, rank):
    return INPUTS[8 * step + 4 * rank :][:4]


def plain_history(steps, **options):
    if isinstance(steps, int):
        steps = [[(0.5, samples(step, rank)) for rank in range(2)] for step in range(steps)]
    parts = Parts()
    options = {"loss": mean_loss, "clip": clip_gradients, **options}
    return plain.train(parts.model, parts.optimizers, parts.schedulers, steps, **options)


def run(main):
    return SIMULATED.run(main, CLUSTER, workers=2).results


@pytest.mark.parametrize("coupled_loss", [False, None])
def test_a_sharded_loop_equals_the_plain_rule_and_sees_only_shared_weights(coupled_loss, caplog):
    """With unequal shares or the split test, accumulation, and a pause at the end of each epoch."""

    def main(ctx):
        parts = Parts()
        hook_calls = []
        parts.optimizers[0].register_step_post_hook(lambda *args: hook_calls.append(None))
        history = []
        shares = []
        with parts.attach(ctx, num_microbatches=2) as job:
            loader = job.shard(DataLoader(TensorDataset(INPUTS[:40]), batch_size=5), coupled_loss=coupled_loss)
            for _ in job.epochs(2):
                for index, (inputs,) in enumerate(loader):
                    shares.append(inputs)
                    (mean_loss(parts.model, inputs) / 2).backward()
                    if index % 2:
                        parts.update()
                        history.append(parts.weights())
        return history, shares, len(hook_calls)

    results = run(main)
    trainers = results if coupled_loss is False else results[:1]  # the other one computes trials
    steps = []
    for step in range(8):
        own = [torch.cat(shares[2 * step : 2 * step + 2]) for _, shares, _ in trainers]
        steps.append([(len(inputs) / 10, inputs) for inputs in own])
    assert steps[0][0][0] != 0.5 and not caplog.records
    for history, _, num_hook_calls in results:
        torch.testing.assert_close(history, plain_history(steps, pauses=[3]))
        assert num_hook_calls == 8


@pytest.mark.parametrize("saved_step", [1, 3])
@pytest.mark.parametrize("is_job_loaded_first", [False, True])
def test_a_loop_with_its_own_batches_resumes_exactly_and_applies_the_last_mean(saved_step, is_job_loaded_first):
    def main(ctx):
        parts = Parts()
        with parts.attach(ctx) as job:
            parts.train(ctx, range(saved_step))
            saved = [copy.deepcopy(item.state_dict()) for item in (parts.model, *parts.optimizers, job)]
            parts.train(ctx, range(saved_step, 6))
        resumed = Parts()
        with resumed.attach(ctx) as job:
            pairs = list(zip((resumed.model, *resumed.optimizers, job), saved, strict=True))
            for item, state in pairs[::-1] if is_job_loaded_first else pairs:
                item.load_state_dict(state)
            resumed.train(ctx, range(saved_step, 6))
        return parts.weights(), resumed.weights()

    for whole, resumed in run(main):
        assert all(map(torch.equal, whole, resumed))
        torch.testing.assert_close(whole, plain_history(6)[-1])


def test_evaluating_and_saving_at_the_start_of_a_step_get_the_shared_weights():
    def main(ctx):
        parts = Parts()
        saved = []
        outputs = []
        with parts.attach(ctx) as job:
            for step in job.steps(5):
                if step % 2:
                    saved.append(list(copy.deepcopy(parts.model.state_dict()).values()))
                else:
                    outputs.append(parts.model.eval()(INPUTS).detach())
                    parts.model.train()
                parts.train(ctx, [step])
            copied = pickle.loads(pickle.dumps(copy.deepcopy(parts.model)))
            return saved, outputs[-1], list(copied.state_dict().values())

    history = plain_history(5)
    model = Parts().model
    nn.utils.vector_to_parameters(nn.utils.parameters_to_vector(history[3]), model.parameters())
    for saved, output, final in run(main):
        torch.testing.assert_close(saved, [history[0], history[2]])
        torch.testing.assert_close(output, model(INPUTS).detach())
        torch.testing.assert_close(final, history[4])


@pytest.mark.parametrize("pauses", [(), (2,)])
def test_each_mean_has_its_own_loss_scale_and_an_overflow_skips_only_its_step(pauses):
    def loss(model, batch):
        step, rank = batch
        return mean_loss(model, samples(step, rank)) * (math.inf if batch == (2, 1) else 1)

    def main(ctx):
        parts = Parts()
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
        adapter = TrainingLoopAdapter(STRATEGY)
        adapter.attach_strategy(parts.model, parts.optimizers, num_microbatches=1, last_backward=lambda: True)
        scales = []
        for step in range(6):
            scaler.scale(loss(parts.model, (step, ctx.rank))).backward()
            for optimizer in parts.optimizers:
                scaler.unscale_(optimizer)
            clip_gradients(parts.model)
            for optimizer, scheduler in zip(parts.optimizers, parts.schedulers, strict=True):
                scaler.step(optimizer)
                scheduler.step()
                optimizer.zero_grad()
            scaler.update()
            scales.append(scaler.get_scale())
            if step in pauses:
                with adapter.use_synchronized_model():
                    pass
        adapter.detach_strategy()
        return parts.weights(), scales

    steps = [[(0.5, (step, rank)) for rank in range(2)] for step in range(6)]
    for weights, scales in run(main):
        torch.testing.assert_close(weights, plain_history(steps, loss=loss, pauses=pauses)[-1])
        assert scales == [1024, 2048, 2048, 1024, 1024, 2048]


def test_a_closure_may_run_backward_and_clip():
    def main(ctx):
        parts = Parts()
        optimizer = torch.optim.SGD(parts.model.parameters(), lr=0.5, momentum=0.9)
        with gt.attach(parts.model, optimizer, strategy=STRATEGY, ctx=ctx):
            for step in range(4):

                def closure(step=step):
                    optimizer.zero_grad()
                    mean_loss(parts.model, samples(step, ctx.rank)).backward()
                    clip_gradients(parts.model)

                optimizer.step(closure)
        return parts.weights()

    model = Parts().model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    steps = [[(0.5, samples(step, rank)) for rank in range(2)] for step in range(4)]
    expected = plain.train(model, [optimizer], [], steps, loss=mean_loss, clip=clip_gradients)[-1]
    torch.testing.assert_close(run(main), [expected, expected])


@pytest.mark.extended
def test_a_compiled_model_looks_ahead_from_the_delivery_of_its_batch():
    def main(ctx):
        parts = Parts()
        compiled = torch.compile(parts.model, backend="eager", fullgraph=True)
        with parts.attach(ctx) as job:
            for step in job.steps(4):
                mean_loss(compiled, samples(step, ctx.rank)).backward()
                parts.update()
        return parts.weights()

    torch.testing.assert_close(run(main)[0], plain_history(4)[-1])


def test_a_job_moves_between_exchanges_with_the_same_state():
    def main(ctx):
        parts = Parts()
        keys = []
        for index, strategy in enumerate(["ddp", "ddp:codec=int4", "ddp:codec=int4,delay=1", "ddp"]):
            with parts.attach(ctx, strategy) as job:
                for step in job.steps(3):
                    parts.train(ctx, [3 * index + step])
                keys.append(job.state_dict().keys())
        return parts.weights(), keys

    (first, keys), (second, _) = run(main)
    assert keys[1] == keys[2]
    assert all(map(torch.equal, first, second))
    torch.testing.assert_close(first, plain_history(12, pauses=range(12))[-1], rtol=0, atol=0.1)


def test_a_loop_that_edits_its_gradients_gets_every_mean_and_stops_looking_ahead():
    def freeze_first_row(model):
        model[2].weight.grad.data[0] = 0

    def main(ctx):
        parts = Parts()
        with parts.attach(ctx):
            parts.train(ctx, range(5), clip=freeze_first_row)
        return parts.weights()

    with pytest.warns(RuntimeWarning, match="waits for its exchange"):
        first, second = run(main)
    assert all(map(torch.equal, first, second))
    assert torch.equal(first[2][0], Parts().weights()[2][0])


def test_a_loop_whose_steps_have_no_visible_beginning_trains_exactly():
    def functional_loss(model, inputs):
        return (inputs @ model[0].weight.T + model[0].bias).tanh().matmul(model[2].weight.T).add(model[2].bias).std()

    def main(ctx):
        parts = Parts()
        with parts.attach(ctx):
            for step in range(3):
                functional_loss(parts.model, samples(step, ctx.rank)).backward()
                parts.update()
        return parts.weights()

    with pytest.warns(RuntimeWarning, match="waits for its exchange"):
        first, _ = run(main)
    torch.testing.assert_close(first, plain_history(3, loss=functional_loss, pauses=range(3))[-1])


@pytest.mark.parametrize("is_put_back", [False, True])
def test_the_mean_in_flight_is_not_applied_to_other_weights(is_put_back):
    def main(ctx):
        parts = Parts()
        with parts.attach(ctx):
            parts.train(ctx, range(3))
            own = copy.deepcopy(parts.model.state_dict())
            parts.model.load_state_dict(Parts().model.state_dict())
            if is_put_back:
                parts.model.load_state_dict(own)
        return parts.weights()

    torch.testing.assert_close(run(main)[0], plain_history(3)[-1] if is_put_back else Parts().weights())


def test_optimizers_that_take_turns_are_refused():
    def main(ctx):
        parts = Parts()
        with parts.attach(ctx) as job:
            for step in job.steps(2):
                mean_loss(parts.model, samples(step, ctx.rank)).backward()
                parts.optimizers[step].step()

    with pytest.raises(RunError, match="delay=0"):
        run(main)
