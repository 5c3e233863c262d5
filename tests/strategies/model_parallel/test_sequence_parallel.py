"""Tests of sequence parallelism: eligible blocks, numerical equivalence, traffic and time."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import StrategyError
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, run, sent_per_step, train
from tests.strategies.model_parallel.test_tensor_parallel import model, trace_workload

TEXT = "tensor_parallel:tp=2,sequence_parallel=true"


class Norm(nn.Module):
    """Root-mean-square norm, written out."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))

    def forward(self, hidden_states: Tensor) -> Tensor:
        long = hidden_states.to(torch.float32)
        return self.weight * (long * torch.rsqrt(long.pow(2).mean(-1, keepdim=True) + 1e-6)).to(hidden_states.dtype)


class Attention(nn.Module):
    """Two-head attention in Hugging Face style, which reshapes by the shape of its input."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = (nn.Linear(width, width) for _ in range(4))
        self.head_dim = width // 2

    def forward(self, hidden_states: Tensor, position_embeddings: tuple[Tensor, Tensor]) -> tuple[Tensor, None]:
        input_shape = hidden_states.shape[:-1]
        q, k, v = (
            part(hidden_states).view(*input_shape, -1, self.head_dim).transpose(1, 2)
            for part in (self.q_proj, self.k_proj, self.v_proj)
        )
        cos, sin = position_embeddings
        half = torch.cat([-q[..., self.head_dim // 2 :], q[..., : self.head_dim // 2]], dim=-1)
        scores = ((q * cos + half * sin) @ k.transpose(-2, -1)).softmax(-1)
        return self.o_proj((scores @ v).transpose(1, 2).reshape(*input_shape, -1)), None


class Layer(nn.Module):
    """Takes the hidden states by position and the rest by name, and returns a tuple."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.input_layernorm, self.self_attn, self.post_attention_layernorm = Norm(width), Attention(width), Norm(width)
        self.up_proj, self.down_proj = nn.Linear(width, 3 * width), nn.Linear(3 * width, width)

    def forward(self, hidden_states: Tensor, position_embeddings: tuple[Tensor, Tensor]) -> tuple[Tensor]:
        attended, _ = self.self_attn(self.input_layernorm(hidden_states), position_embeddings=position_embeddings)
        hidden_states = hidden_states + attended
        wide = F.silu(self.up_proj(self.post_attention_layernorm(hidden_states)))
        return (hidden_states + self.down_proj(wide),)


class Decoder(nn.Module):
    """Decoder that computes RoPE angles from the hidden states' shape, outside the layers."""

    def __init__(self, width: int, depth: int) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(11, width)
        self.layers = nn.ModuleList(Layer(width) for _ in range(depth))
        self.norm, self.lm_head = Norm(width), nn.Linear(width, 11)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden_states = self.embed_tokens(tokens)
        angles = torch.arange(tokens.shape[1], device=tokens.device)[:, None] / torch.ones(
            hidden_states.shape[-1] // 2, device=tokens.device
        )
        for layer in self.layers:
            hidden_states = layer(hidden_states, position_embeddings=(angles.cos(), angles.sin()))[0]
        out: Tensor = self.lm_head(self.norm(hidden_states))
        return out


@dataclass(frozen=True)
class RandomTokensTask(Task):
    """Predict random words."""

    name = "words"
    source = "made for tests"

    length: int = 6

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return Decoder(8, 2)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs).flatten(0, 1), batch.targets.flatten())

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        words = torch.randint(11, (32, self.length), generator=torch.Generator().manual_seed(1))
        return ShardedBatches(
            DataSource.from_tensors(words, words.roll(1, 1)), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )


@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_transformer_blocks_and_final_norm_are_sequence_parallel(name):
    blocks = trace_workload(model(name)).sequence_blocks
    assert [(block.module, block.producer, block.needs_full_output) for block in blocks] == [
        ("block0", "", False),
        ("block1", "block0", False),
        ("norm", "block1", True),
    ]


@pytest.mark.extended
def test_hugging_face_style_model_matches_synchronous():
    """Compare two TP groups of two ranks with two unsharded workers."""
    split, plain = (train(SIMULATED, parse(text), RandomTokensTask(), n) for text, n in ((TEXT, 4), ("ddp", 2)))
    for worker in range(4):
        assert split[worker]["losses"] == pytest.approx(plain[worker // 2]["losses"], rel=1e-5)
        torch.testing.assert_close(split[worker]["weights"], plain[0]["weights"], rtol=1e-4, atol=1e-5)


@pytest.mark.extended
def test_meta_run_matches_real_tensor_traffic_and_time():
    main = StepRunner(parse(TEXT), RandomTokensTask(), steps=2, batch=8)
    numbers, shapes = (run(SIMULATED, main, 2, meta=meta) for meta in (False, True))
    assert sent_per_step(numbers, 2) == sent_per_step(shapes, 2)
    taken = [[mark.end - mark.begin for mark in record.logs[0].steps] for record in (numbers, shapes)]
    assert taken[0] == pytest.approx(taken[1], rel=1e-6)


def test_cost_model_matches_simulation():
    run = Run(workload=model("llama"), cluster="ethernet-10g", workers=2, strategy=TEXT, batch=8)
    # In a launch-bound step, the step graph counts stalls that the host hides as overlap, and the simulator does not.
    run = replace(run, framework="eager:overlap_slowdown=0")
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=1e-6)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


def test_indivisible_or_missing_sequence_raises():
    main = StepRunner(parse("tensor_parallel:sequence_parallel=true"), RandomTokensTask(length=5), steps=1, batch=8)
    with pytest.raises(StrategyError, match="cannot split a sequence of 5 positions evenly"):
        run(SIMULATED, main, 2)
    with pytest.raises(StrategyError, match="digits has no transformer blocks"):
        Run(task="digits", cluster="ethernet-10g", workers=2, strategy=TEXT).predict()


class PartlyFrozenTask(RandomTokensTask):
    """Task with frozen norms and queries, and a linear layer tied between two blocks."""

    def build_model(self, seed: int) -> nn.Module:
        model = super().build_model(seed)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_("norm" not in name and "q_proj" not in name)
        model.layers[1].up_proj.weight = model.layers[0].up_proj.weight  # type: ignore[index, union-attr]
        return model


@pytest.mark.extended
@pytest.mark.parametrize("text", ["tensor_parallel:tp=2", "fsdp:tp=2"])
def test_frozen_and_tied_parameters_are_preserved(text):
    found, plain = (train(SIMULATED, parse(one), PartlyFrozenTask(), n, steps=2) for one, n in ((text, 4), ("ddp", 2)))
    for mine, whole in zip(found[0]["weights"], plain[0]["weights"], strict=True):
        assert mine.allclose(whole, atol=1e-6)
