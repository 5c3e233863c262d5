"""What a node costs that joins `ddp` late, and that it is then bitwise equal to the main node. Nodes are threads."""

import copy
import gc
import sys
import threading
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.attach.guards import misuse
from geartrain.elastic import state, state_transfer
from geartrain.elastic.admission import DownloadEstimate
from geartrain.elastic.state import Uploads
from geartrain.network.tensor_bytes import to_message
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from tests.auto.jobs import take_last_row
from tests.elastic.late_node import LateNode
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread
from tests.tiers import slow

BATCH = 8
STEPS = 20
WIDTH = 64
ASKS = 2
DATA = torch.randn(STEPS, BATCH, WIDTH, generator=torch.Generator().manual_seed(0))
MODEL_BYTES = 2 * (WIDTH + 1) * WIDTH * 4  # of the trained parameters


@pytest.fixture(scope="module", autouse=True)
def collect_process_groups():
    """A child that a later test forks would hang when it collected them, since it lacks their threads."""
    yield
    gc.collect()


def build_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    model[0].requires_grad_(False)
    model.register_buffer("table", torch.randn(WIDTH, WIDTH))  # constant, as the scales of quantized weights are
    return model


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def compute_loss(model, inputs):
    return (model(inputs) - inputs.flip(1)).square().mean()


def all_values(model, optimizer):
    moments = [value.flatten() for parameter in trained(model) for value in optimizer.state[parameter].values()]
    return torch.cat([parameters_to_vector(model.parameters()).detach(), *moments])


class Script:
    """A user's loop, with a schedule that also changes Adam's momentum."""

    def __init__(self, ctx, model, strategy, before_step=lambda step: None):
        self.model = copy.deepcopy(model)
        self.optimizer = self.create_optimizer()
        self.scheduler = OneCycleLR(self.optimizer, 0.01, total_steps=STEPS + 1)
        self.first_step = None
        self.values = None
        self.future = in_thread(lambda: self._train(ctx, strategy, before_step))

    def create_optimizer(self):
        return torch.optim.AdamW(trained(self.model))

    def _train(self, ctx, strategy, before_step):
        job = gt.attach(self.model, self.optimizer, strategy=strategy, ctx=ctx, schedulers=[self.scheduler])
        try:
            for step in job.steps(STEPS, batch_size=BATCH):
                before_step(step)
                self.first_step = step if self.first_step is None else self.first_step
                self.optimizer.zero_grad()
                self.update(step, DATA[step, list(job.share)])
                self.scheduler.step()
            job.finish()
            self.values = all_values(self.model, self.optimizer)
        finally:
            job.close()

    def update(self, step, inputs):
        compute_loss(self.model, inputs).backward()
        self.clip()
        self.optimizer.step()

    def clip(self):
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.05)


class ClipsValues(Script):
    def clip(self):
        nn.utils.clip_grad_value_(self.model.parameters(), 0.005)


class ScalesAndOverflows(Script):
    scaler = None

    def update(self, step, inputs):
        self.scaler = self.scaler or torch.amp.GradScaler("cpu", growth_interval=3)
        loss = compute_loss(self.model, inputs)
        self.scaler.scale(loss * torch.inf if step == 7 else loss).backward()
        self.unscale_and_clip()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def unscale_and_clip(self):
        self.scaler.unscale_(self.optimizer)
        self.clip()


class LeavesUnscalingToTheOptimizer(ScalesAndOverflows):
    def create_optimizer(self):
        return torch.optim.AdamW(trained(self.model), fused=True)

    def unscale_and_clip(self):
        pass


class SkipsABatch(Script):
    def update(self, step, inputs):
        if step != 7:
            super().update(step, inputs)


class UsesAClosure(Script):
    def update(self, step, inputs):
        def closure():
            compute_loss(self.model, inputs).backward()
            self.clip()

        self.optimizer.step(closure)


class EditsGradientsAndWeights(Script):
    def clip(self):
        self.model[1].weight.grad.sign_()

    def update(self, step, inputs):
        super().update(step, inputs)
        with torch.no_grad():
            self.model[3].weight.clamp_(-0.1, 0.1)
            self.model[0].bias.lerp_(self.model[1].bias, 0.1)  # frozen, as a teacher is


class ResetsItsMoments(Script):
    def update(self, step, inputs):
        super().update(step, inputs)
        if step == 7:
            self.optimizer.state[self.model[1].weight]["exp_avg"].zero_()


def run_scripts(monkeypatch, script, strategy, *, num_members=1, needs_final_model=False, models=None):
    """By default the late node gets no final model, which would hide a difference."""
    # The count is that of the process, and so includes the other node's collectives.
    monkeypatch.setattr(misuse, "num_collectives_started", lambda: 0)
    model, late_model = models or [build_model()] * 2
    with MemoryServer() as server:
        late = LateNode(monkeypatch, server, asks=ASKS)
        first = script(server.create_context(min_nodes=num_members), model, strategy, late.before_step)
        others = [script(server.create_context(), model, strategy) for _ in range(num_members - 1)]
        late.wait_until_due()
        second = script(server.create_context(needs_final_model=needs_final_model), late_model, strategy)
        for each in [first, second, *others]:
            each.future.result(PATIENCE)
        late.events = [event.kind for event in server.record.events]
    return first, second, late


def assert_got_the_state_once(first, second, late):
    assert torch.equal(first.values, second.values)
    [nbytes] = late.downloads
    assert len(late.pauses) == 1
    assert 3 * MODEL_BYTES <= nbytes < 3.01 * MODEL_BYTES  # the trained weights and two moments


@pytest.mark.extended
@pytest.mark.parametrize(
    "script",
    [
        Script,
        ClipsValues,
        ScalesAndOverflows,
        LeavesUnscalingToTheOptimizer,
        SkipsABatch,
        UsesAClosure,
        EditsGradientsAndWeights,
        ResetsItsMoments,
    ],
)
def test_a_script_gets_the_state_once_and_stays_equal(monkeypatch, script):
    first, second, late = run_scripts(monkeypatch, script, "ddp:codec=int4")
    assert_got_the_state_once(first, second, late)
    assert second.first_step == ASKS + 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("script", "num_members"),
    [
        slow(Script, 1),
        (Script, 2),
        (ScalesAndOverflows, 1),
        slow(ScalesAndOverflows, 2),
        (UsesAClosure, 1),
        slow(UsesAClosure, 2),
    ],
)
def test_a_node_joins_members_that_look_ahead(monkeypatch, script, num_members):
    first, last, late = run_scripts(monkeypatch, script, "ddp:codec=int4,delay=1", num_members=num_members)
    assert_got_the_state_once(first, last, late)
    assert last.first_step is not None


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "num_members"),
    [("ddp", 1), slow("ddp:codec=bf16", 1), ("ddp:codec=int8", 2), ("top_k", 2), ("powersgd", 1), slow("sign_sgd", 1)],
)
def test_a_node_joins_other_exchanges_too(monkeypatch, strategy, num_members):
    first, second, late = run_scripts(monkeypatch, Script, strategy, num_members=num_members)
    assert torch.equal(first.values, second.values)
    assert (len(late.pauses), len(late.downloads)) == (1, 1)


@pytest.mark.extended
@pytest.mark.parametrize("needs_final_model", [False, True])
def test_a_node_whose_pause_would_not_pay_gets_at_most_the_final_model(monkeypatch, needs_final_model):
    serve = Uploads.serve

    def serve_slowly(uploads, routes, node_state):
        for route in routes:
            uploads._session.coordinator.review_download(DownloadEstimate(node_id=route.receiver.id, seconds=3600))
        serve(uploads, [route for route in routes if route.request.is_final], node_state)

    monkeypatch.setattr(Uploads, "serve", serve_slowly)
    first, second, late = run_scripts(monkeypatch, Script, "ddp", needs_final_model=needs_final_model)
    assert second.first_step is None
    assert "postponed" in late.events
    assert (late.downloads, late.final_bytes) == ([], MODEL_BYTES if needs_final_model else 0)
    are_equal = torch.equal(*(parameters_to_vector(script.model.parameters()) for script in (first, second)))
    assert are_equal == needs_final_model


@pytest.mark.extended
def test_a_slow_download_is_measured_and_given_up(monkeypatch):
    def pieces_that_take_long(tensor, total_bytes):
        for piece in pieces(tensor, total_bytes):
            if threading.current_thread() in senders:
                time.sleep(0.2)
            yield piece

    def send(route, *arguments):
        if not route.request.is_final:
            senders.add(threading.current_thread())
        state_send(route, *arguments)

    senders = set()
    pieces = state_transfer._pieces
    state_send = state._send
    monkeypatch.setattr(state, "_send", send)
    monkeypatch.setattr(state_transfer, "_pieces", pieces_that_take_long)
    monkeypatch.setattr(state_transfer, "_MIN_PIECE_BYTES", 512)
    monkeypatch.setattr(state_transfer, "_MAX_BYTES_IN_FLIGHT", 0)
    monkeypatch.setattr("tests.elastic.late_node.MEASURED_SECONDS", 0.5)
    first, second, late = run_scripts(monkeypatch, Script, "ddp", needs_final_model=True)
    assert (second.first_step, late.downloads) == (None, [])
    assert "postponed" in late.events
    assert torch.equal(*(parameters_to_vector(script.model.parameters()) for script in (first, second)))


class Quantized(nn.Module):
    """Like a layer of bitsandbytes, it saves entries that it cannot load. One is a number as text."""

    def __init__(self, offset):
        super().__init__()
        codes = torch.arange(WIDTH * WIDTH).view(WIDTH, WIDTH) % 13
        self.weight = nn.Parameter(codes.to(torch.uint8), requires_grad=False)
        self.offset = offset

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.absmax"] = torch.full((WIDTH,), self.offset)
        destination[f"{prefix}weight.quant_state"] = torch.tensor(list(str(self.offset).encode()), dtype=torch.uint8)

    def forward(self, inputs):
        return inputs @ ((self.weight - 6.0) * self.offset)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "ddp:codec=int4,delay=1", "local_sgd:period=2"])
def test_a_node_joins_with_quantized_weights_whose_scales_differ_in_the_last_bit(monkeypatch, strategy):
    models = [nn.Sequential(Quantized(offset), build_model()) for offset in (0.01, 0.010000001)]
    first, second, late = run_scripts(monkeypatch, Script, strategy, models=models, needs_final_model=True)
    assert second.first_step is not None
    assert (set(late.events) - {"left"}, len(late.downloads)) == ({"joined"}, 1)
    assert torch.equal(*(parameters_to_vector(trained(script.model)) for script in (first, second)))


@pytest.mark.newest_torch
@pytest.mark.filterwarnings("ignore")
def test_a_node_joins_with_a_four_bit_layer_of_bitsandbytes(monkeypatch):
    monkeypatch.syspath_prepend(Path(sys.prefix, "optional"))  # see the Makefile
    with monkeypatch.context() as patches:
        patches.setitem(sys.modules, "kernels", None)  # bitsandbytes would download a kernel with it
        import bitsandbytes

    torch.manual_seed(0)
    layer = bitsandbytes.nn.Linear4bit(WIDTH, WIDTH, bias=False, compute_dtype=torch.float32, quant_type="nf4")
    model = nn.Sequential(layer.requires_grad_(False).to("cpu"), build_model())
    assert "0.weight.absmax" in model.state_dict()
    first, second, late = run_scripts(monkeypatch, Script, "ddp", models=[model, model], needs_final_model=True)
    assert second.first_step is not None
    assert (set(late.events) - {"left"}, len(late.downloads)) == ({"joined"}, 1)
    assert torch.equal(*(parameters_to_vector(trained(script.model)) for script in (first, second)))


class TaskNode(gt.Callback):
    steers = False

    def __init__(self, ctx, strategy, after_step=lambda step: None, **options):
        strategy = gt.strategies.parse(strategy)
        samples = TensorDataset(DATA.flatten(0, 1))
        task = gt.Task(
            model=build_model,
            train_data=samples,
            eval_data=samples,
            loss=lambda model, batch: compute_loss(model, batch[0]),
            optimizer=lambda model: torch.optim.AdamW(trained(model)),
            lr_scheduler=lambda optimizer: OneCycleLR(optimizer, 0.01, total_steps=STEPS + 1),
            max_grad_norm=0.05,
            coupled_loss=False,
        )
        elastic = ElasticConfig(invite="", timeout=PATIENCE, is_main=ctx.elastic.is_main)
        trainer = Trainer(
            strategy=strategy,
            task=task,
            steps=STEPS,
            batch=BATCH,
            evaluate=False,
            callbacks=[self],
            elastic=elastic,
            **options,
        )
        self._after_step = after_step
        self.worker = ctx.bind(strategy, task)  # here, since all threads share the global generator
        self.start = lambda: in_thread(lambda: trainer(ctx, self.worker))

    def on_step(self, step):
        self._after_step(step)
        self.values = all_values(self.worker.model, self.worker.optimizer_step.optimizer)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr("geartrain.trainer.loop.trainer.join_job", lambda *args, **options: None)
    with MemoryServer() as server:
        yield server


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp:codec=int4", "ddp:codec=int4,delay=1"])
def test_a_task_gets_the_state_once(monkeypatch, server, strategy):
    late = LateNode(monkeypatch, server, asks=ASKS)
    first = TaskNode(server.create_context(), strategy)
    second = TaskNode(server.create_context(), strategy)
    first.worker.model.register_forward_pre_hook(lambda *_: late.before_step(server.nodes[0].step))
    futures = [first.start()]
    late.wait_until_due()
    futures.append(second.start())
    for future in futures:
        future.result(PATIENCE)
    assert_got_the_state_once(first, second, late)


@pytest.mark.extended
def test_auto_sends_the_state_once(monkeypatch):
    take_last_row(monkeypatch.setattr)
    assert_got_the_state_once(*run_scripts(monkeypatch, Script, "auto"))


@pytest.mark.extended
def test_nodes_that_start_together_and_evaluate_send_only_their_rounds(monkeypatch, server):
    strategy = "local_sgd:period=10,fragments=2,split_tensors=true,delay=1,codec=int2"
    sent = []
    monkeypatch.setattr("geartrain.network.collectives.to_message", _counting(sent))
    late = LateNode(monkeypatch, server, asks=None)
    late.is_due.set()
    targets = StoppingTargets(evaluate_every=5)
    main = TaskNode(server.create_context(min_nodes=2), strategy, lambda step: note_weights(step), targets=targets)
    other = TaskNode(server.create_context(min_nodes=2), strategy, targets=targets)
    weights = {}

    def note_weights(step):
        parameters = trained(main.worker.model)
        shared = dict(main.worker.step_hooks.shared_parameters())
        weights[step] = (parameters_to_vector(parameters), parameters_to_vector([shared[each] for each in parameters]))

    first, second = [future.result(PATIENCE) for future in [main.start(), other.start()]]
    assert first.evaluations == second.evaluations
    assert sum(late.downloads) + late.final_bytes < 0.01 * MODEL_BYTES
    assert sum(sent) / 2 < 0.5 * MODEL_BYTES
    assert len(first.evaluations) == 4
    model = build_model()
    for index, metrics in first.evaluations:
        own, shared = weights[index + 1]
        assert not torch.equal(own, shared)
        vector_to_parameters(own if (index + 1) % 10 else shared, trained(model))
        assert metrics["loss"] == pytest.approx(compute_loss(model, DATA.flatten(0, 1)).item(), rel=1e-5)


def _counting(sizes):
    def count(tensor):
        sizes.append(tensor.nbytes)
        return to_message(tensor)

    return count
