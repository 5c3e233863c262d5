"""Every strategy with an ordinary recipe: padded labels, parameter groups, clipping, a schedule and float16."""

import os
from functools import cache, partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import default_collate

import geartrain as gt
from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import StrategyError
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import general_strategies, parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import family_cases, real_engine
from tests.conformance.harness import run
from tests.plain_loop import grouped_adamw, lm_loss, padded_samples, train_plain, warmup_decay

STEPS, BATCH, VOCAB = 4, 8, 24
ENGINE = SimulatedEngine(Roofline())

EXACT = [
    "ddp",
    "ddp:num_microbatches=2,bucket_size=1KiB,exchange=ring",
    "mg_wfbp",
    "switchml",
    "dear:modules_per_bucket=2",
    "bytescheduler:partition_size=1KiB",
    "peer_to_peer",
    "peer_to_peer:kind=broadcast",
    "parameter_server",
    "parameter_server:servers=2,partition=tensors",
    "pbox:chunk_size=1KiB",
    "pbox:chunk_size=1KiB,racks=2",
    "async_sgd:grads_per_update=none",
]
PIPELINED = ("gear", "spp", "stanza")
ALL = [name for name in general_strategies() if name in PIPELINED or parse(name).effect != "exact"] + EXACT


@pytest.fixture(autouse=True)
def skip_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def llama():
    """Return a small Llama with a tied, a frozen and an unused parameter."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=VOCAB, tie_word_embeddings=True, **sizes))
    model.model.layers[0].mlp.up_proj.requires_grad_(False)
    model.pooler = nn.Linear(8, 8, bias=False)
    return model


def mlp():
    return nn.Sequential(nn.Embedding(VOCAB, 8), nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, VOCAB))


def pair_loss(model, batch):
    return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten()), (batch[1] != -100).sum()


LLAMA = {
    "model": llama,
    "train_data": padded_samples(STEPS * BATCH, 8, VOCAB),
    "loss": lm_loss,
    "optimizer": grouped_adamw,
    "lr_scheduler": warmup_decay,
    "max_grad_norm": 0.1,
}
MLP = LLAMA | {
    "model": mlp,
    "train_data": [(sample["input_ids"], sample["labels"]) for sample in LLAMA["train_data"]],
    "loss": pair_loss,
}


def flat_weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


class WeightReportingTask(gt.Task):
    def evaluate(self, model):
        return dict(enumerate(flat_weights(model).tolist()))


def train(strategy, recipe, workers=3, engine=ENGINE, **options):
    """Return the final weights. Three workers get batches of unequal size."""
    task = WeightReportingTask(**recipe, shuffle=False)
    trainer = Trainer(strategy=parse(strategy), task=task, steps=STEPS, batch=BATCH, **options)
    return torch.tensor(list(run(engine, trainer, workers).results[0].metrics.values()))


def initial_model(recipe):
    torch.manual_seed(0)
    return recipe["model"]()


def global_batches(recipe):
    return [default_collate(recipe["train_data"][k * BATCH : (k + 1) * BATCH]) for k in range(STEPS)]


def plain(recipe):
    model, parts = initial_model(recipe), ("loss", "optimizer", "lr_scheduler", "max_grad_norm")
    train_plain(model, global_batches(recipe), *map(recipe.get, parts))
    return flat_weights(model)


def assert_equals_plain_loop(strategy, recipe, **options):
    torch.testing.assert_close(train(strategy, recipe, **options), plain(recipe), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("max_grad_norm", [0.1, pytest.param(None, marks=pytest.mark.extended)])
@pytest.mark.parametrize("strategy", EXACT)
def test_exact_strategy_equals_plain_loop(strategy, max_grad_norm):
    assert_equals_plain_loop(strategy, LLAMA | {"max_grad_norm": max_grad_norm})


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [("single", 1), ("spp:pp=2,num_microbatches=2", 3), ("spp:pp=2,num_microbatches=2,allow_idle=false", 3)],
)
def test_sequential_model_equals_plain_loop(strategy, workers):
    assert_equals_plain_loop(strategy, MLP, workers=workers)


def test_gears_of_equal_speed_follow_groups_and_schedule():
    assert_equals_plain_loop("gear:speeds=1-1", MLP | {"max_grad_norm": None}, workers=2)


@pytest.mark.parametrize("strategy", ["adpsgd", "dpsgd", "local_sgd", "async_sgd"])
def test_strategy_without_global_gradient_follows_recipe_on_one_worker(strategy):
    assert_equals_plain_loop(strategy, MLP, workers=1)


class RareExpert(nn.Module):
    """Uses its expert for one token only, so on some workers and in some steps."""

    def __init__(self):
        super().__init__()
        self.body, self.expert = mlp(), nn.Linear(VOCAB, VOCAB)

    def forward(self, tokens):
        logits, routed = self.body(tokens), tokens[:, :1, None] == MLP["train_data"][0][0][0]
        return logits + routed * self.expert(logits) if routed.any() else logits


@pytest.mark.extended
@pytest.mark.parametrize("strategy", EXACT)
def test_rarely_used_parameter_and_worker_without_labels(strategy):
    data = [(x, torch.full_like(y, -100) if k in (6, 7) else y) for k, (x, y) in enumerate(MLP["train_data"])]
    assert_equals_plain_loop(strategy, MLP | {"model": RareExpert, "train_data": data})


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "dear", "pbox:chunk_size=1KiB,racks=2"])
def test_real_processes_equal_plain_loop(strategy):
    assert_equals_plain_loop(strategy, MLP | {"model": RareExpert}, workers=2, engine=real_engine())


def train_and_resume(strategy, recipe, folder, resumed_workers=2):
    first = train(strategy, recipe, 2, checkpoints=CheckpointConfig(folder=folder / "a", every=2))
    resume = CheckpointConfig(folder=folder / "b", every=2, resume=min(list_checkpoints(folder / "a")))
    return first, train(strategy, recipe, resumed_workers, checkpoints=resume)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", family_cases(ALL))
def test_strategy_learns_and_resumes_exactly(strategy, tmp_path):
    assert_learns_and_resumes_exactly(strategy, LLAMA, tmp_path)


@pytest.mark.newest_torch
@pytest.mark.parametrize("strategy", ["gear", "gear:speeds=1-2"])
def test_gear_trains_a_timm_resnet_and_resumes_exactly(strategy, tmp_path):
    timm = pytest.importorskip("timm")
    model = partial(timm.create_model, "resnet10t", num_classes=2, channels=(8, 8, 8, 8), stem_width=8)
    noise = torch.randn(STEPS * BATCH, 3, 16, 16, generator=torch.Generator().manual_seed(0))
    recipe = LLAMA | {
        "model": model,
        "train_data": [(image + k % 2, k % 2 if k % 5 else -100) for k, image in enumerate(noise)],
        "loss": lambda model, batch: (F.cross_entropy(model(batch[0]), batch[1]), (batch[1] != -100).sum()),
    }
    assert_learns_and_resumes_exactly(strategy, recipe, tmp_path)


def assert_learns_and_resumes_exactly(strategy, recipe, folder):
    first, resumed = train_and_resume(strategy, recipe, folder)
    assert torch.equal(first, resumed)
    model, data = initial_model(recipe), default_collate(recipe["train_data"])
    initial_loss = recipe["loss"](model, data)[0]
    nn.utils.vector_to_parameters(first, model.parameters())
    assert recipe["loss"](model, data)[0] < initial_loss


@pytest.mark.extended
@pytest.mark.parametrize("strategy", family_cases(name for name in ALL if name not in EXACT))
def test_strategy_ignores_neither_clipping_nor_the_schedule(strategy):
    weights = train(strategy, MLP, workers=2)
    frozen_schedule = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: 0.5)  # the first step's rate
    for change in ({"max_grad_norm": None}, {"lr_scheduler": frozen_schedule}):
        assert not torch.allclose(train(strategy, MLP | change, workers=2), weights)


def test_peer_to_peer_resumes_with_more_workers(tmp_path):
    torch.testing.assert_close(train_and_resume("peer_to_peer", MLP, tmp_path, 3)[1], plain(MLP))


class DecayingSGD(torch.optim.SGD):
    """Element-wise, but must be stepped exactly once per batch."""

    update_scope = "element"

    def step(self, closure=None):
        super().step(closure)
        for group in self.param_groups:
            group["lr"] *= 0.9


class NormalizedSGD(torch.optim.SGD):
    """Needs whole tensors."""

    update_scope = "tensor"

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.grad /= parameter.grad.norm()
        super().step(closure)


def hooked_sgd(parameters, lr):
    optimizer = torch.optim.SGD(parameters, lr=lr)
    optimizer.register_step_pre_hook(lambda *_: nn.utils.clip_grad_norm_(parameters, 0.1) and None)
    return optimizer


def with_optimizer(make):
    def optimizer(model):
        return make([parameter for parameter in model.parameters() if parameter.dim() == 2], lr=0.05)

    return MLP | {"optimizer": optimizer, "lr_scheduler": None, "max_grad_norm": None}


@pytest.mark.parametrize("strategy", ["parameter_server", "pbox:chunk_size=1KiB", "peer_to_peer", "adpsgd"])
def test_resume_keeps_a_learning_rate_that_the_optimizer_changed(strategy, tmp_path):
    assert torch.equal(*train_and_resume(strategy, with_optimizer(DecayingSGD), tmp_path))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "optimizer"),
    [
        ("pbox:chunk_size=1KiB", DecayingSGD),
        ("dear:modules_per_bucket=1", DecayingSGD),
        ("dear:modules_per_bucket=1", hooked_sgd),
        ("dear:modules_per_bucket=1", torch.optim.Adafactor),
        ("peer_to_peer", partial(torch.optim.Adagrad, initial_accumulator_value=0.1)),
        ("parameter_server:servers=2,partition=tensors", torch.optim.Adafactor),
        ("parameter_server:servers=2,partition=tensors", NormalizedSGD),
    ],
)
def test_unusual_optimizer_equals_plain_loop(strategy, optimizer):
    assert_equals_plain_loop(strategy, with_optimizer(optimizer))


@pytest.mark.parametrize(
    ("strategy", "recipe", "reason"),
    [
        ("peer_to_peer", with_optimizer(torch.optim.Muon), "element by element"),
        ("pbox:chunk_size=1KiB", with_optimizer(NormalizedSGD), "element by element"),
        ("parameter_server", with_optimizer(hooked_sgd), "step hooks"),
        ("gear", with_optimizer(hooked_sgd), "step hooks"),
        ("abs_sgd", MLP | {"autocast": torch.float16}, "bfloat16"),
    ],
)
def test_unsupported_task_is_rejected_before_any_rank_starts(strategy, recipe, reason):
    with pytest.raises(StrategyError, match=reason):
        Trainer(strategy=parse(strategy), task=gt.Task(**recipe), steps=1, batch=BATCH).check(2)


def overflowing_loss(model, batch):
    """Return a loss whose float16 gradients underflow without scaling, and overflow for one sample of step 1."""
    loss, count = pair_loss(model, batch)
    return loss * (1e4 if (batch[0] == MLP["train_data"][BATCH][0]).all(1).any() else 1e-6), count


FLOAT16 = MLP | {
    "loss": overflowing_loss,
    "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=1e6, momentum=0.9),
    "max_grad_norm": 1e-7,
    "autocast": torch.float16,
}


@cache
def grad_scaler_weights():
    model, scaler = initial_model(FLOAT16), torch.amp.GradScaler("cpu")
    optimizer = FLOAT16["optimizer"](model)
    scheduler = warmup_decay(optimizer)
    for batch in global_batches(FLOAT16):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss, _ = overflowing_loss(model, batch)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), FLOAT16["max_grad_norm"])
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
    assert scaler.get_scale() == 2**15
    return flat_weights(model)


@pytest.mark.parametrize("strategy", [*EXACT, "spp:pp=2", "stanza"])
def test_float16_equals_grad_scaler(strategy):
    torch.testing.assert_close(train(strategy, FLOAT16), grad_scaler_weights(), rtol=0, atol=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy", [name for name in ALL if name not in (*EXACT, "abs_sgd", "pipe_sgd", "kaldi_ng_sgd")]
)
def test_float16_overflow_leaves_weights_finite(strategy):
    if strategy == "demo":  # its steps have the size of the learning rate, however small the gradients are
        strategy = "demo:lr_factor=1e-8"
    assert train(strategy, FLOAT16, workers=2).isfinite().all()


@pytest.mark.extended
@pytest.mark.parametrize("max_grad_norm", [0.1, None])
def test_lost_overlap_is_reported(max_grad_norm):
    task, strategies = gt.Task(**MLP | {"max_grad_norm": max_grad_norm}), ["ddp", "dear", "pbox:chunk_size=1KiB"]
    comparison = gt.compare(
        task=task, strategies=strategies, cluster="ethernet-1g", workers=2, batch=8, steps=2, jobs=1
    )
    noted = [
        item.subject.partition(":")[0] for item in comparison.verdicts[0].warnings if "do not overlap" in item.message
    ]
    assert noted == (["dear", "pbox"] if max_grad_norm else [])
