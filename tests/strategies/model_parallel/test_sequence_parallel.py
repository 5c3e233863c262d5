"""Tensor parallelism that shares out positions, too: which blocks can, and the same numbers, bytes and times."""

from collections.abc import Iterable
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.api.run import Run
from geartrain.common.errors import StrategyError
from geartrain.models.tasks.data import DealtBatches
from geartrain.perf.memory import highest
from geartrain.perf.workload.spec import SequenceBlock, Split
from geartrain.perf.workload.split import shared_blocks, split_workload
from geartrain.strategies import parse
from geartrain.training.core.worker import Batch, Batches, Task
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import Steps, run, sent_per_step, train
from tests.strategies.model_parallel.test_tensor_parallel import model, step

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
    """Two heads, as models of Hugging Face write them: by the shape of what comes in."""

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
    """Angles are worked out from the hidden states' shape, outside of the layers."""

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
class Words(Task):
    """Predict random words."""

    name = "words"
    source = "made for tests"

    length: int = 6

    def model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return Decoder(8, 2)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.5, momentum=0.9)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs).flatten(0, 1), batch.targets.flatten())

    def metric(self, model: nn.Module) -> dict[str, float]:
        return {}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        words = torch.randint(11, (32, self.length), generator=torch.Generator().manual_seed(1))
        return DealtBatches(words, words.roll(1, 1), rank=rank, num_workers=num_workers, batch=batch, seed=seed)


@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_a_transformers_blocks_and_its_last_norm_treat_positions_apart(name):
    blocks = step(model(name)).sequence
    assert [(block.module, block.after, block.whole) for block in blocks] == [
        ("block0", "", False),
        ("block1", "block0", False),
        ("norm", "block1", True),
    ]


def test_a_model_written_as_those_of_hugging_face_learns_as_with_one_process():
    """Two groups of two, whose weights are those of two workers with whole models."""
    split, plain = (train(SIMULATED, parse(text), Words(), n) for text, n in ((TEXT, 4), ("synchronous", 2)))
    for worker in range(4):
        assert split[worker]["losses"] == pytest.approx(plain[worker // 2]["losses"], rel=1e-5)
        torch.testing.assert_close(split[worker]["weights"], plain[0]["weights"], rtol=1e-4, atol=1e-5)


def test_shapes_take_the_bytes_and_the_time_of_numbers():
    main = Steps(parse(TEXT), Words(), steps=2, batch=8)
    numbers, shapes = (run(SIMULATED, main, 2, meta=meta) for meta in (False, True))
    assert sent_per_step(numbers, 2) == sent_per_step(shapes, 2)
    taken = [[mark.end - mark.begin for mark in record.logs[0].steps] for record in (numbers, shapes)]
    assert taken[0] == pytest.approx(taken[1], rel=1e-6)


def test_the_closed_form_is_the_simulation():
    run = Run(workload=model("llama"), cluster="ethernet-10g", workers=4, strategy=TEXT, batch=8)
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=1e-6)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


def test_less_is_computed_and_kept():
    whole = step(model("llama"))
    plain, shared = (split_workload(whole, 4, sequence) for sequence in (False, True))
    norms = [sum(one.activation for one in each.layers if "norm" in one.name) for each in (plain, shared)]
    assert norms[1] == norms[0] / 4
    assert highest(shared.memory.backward_kept, 64) < 0.8 * highest(plain.memory.backward_kept, 64)
    assert shared.parameters == plain.parameters


def test_models_without_a_sequence_and_lengths_that_do_not_fit():
    main = Steps(parse("tensor_parallel:sequence_parallel=true"), Words(length=5), steps=1, batch=8)
    with pytest.raises(StrategyError, match="words has sequences of 5 positions, which 2 workers cannot share evenly"):
        run(SIMULATED, main, 2)
    with pytest.raises(StrategyError, match="digits has no blocks that treat the positions of a sequence apart"):
        Run(task="digits", cluster="ethernet-10g", workers=2, strategy=TEXT).predict()


def test_what_comes_after_a_block_that_stays_whole_starts_anew():
    """The second of three blocks has heads that two workers cannot share."""
    splits = [Split(columns=(f"{at}.up",), rows=(f"{at}.down",), pieces=pieces) for at, pieces in enumerate((8, 3, 8))]
    blocks = [SequenceBlock(module=str(at), positions=6, width=8, after=str(at - 1)) for at in range(3)]
    found = shared_blocks("words", blocks, splits, 2)
    assert [(block.module, block.after, block.whole) for block in found] == [("0", "", True), ("2", "", False)]


class Partly(Words):
    """Norms and queries are not trained, and two blocks share a map."""

    def model(self, seed: int) -> nn.Module:
        model = super().model(seed)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_("norm" not in name and "q_proj" not in name)
        model.layers[1].up_proj.weight = model.layers[0].up_proj.weight  # type: ignore[index, union-attr]
        return model


@pytest.mark.filterwarnings("ignore:FSDP2-wrapped module")  # its scores are a view
@pytest.mark.parametrize("text", ["tensor_parallel:tp=2", "fsdp:tp=2"])
def test_what_is_frozen_or_shared_stays_so(text):
    found, plain = (train(SIMULATED, parse(one), Partly(), n, steps=2) for one, n in ((text, 4), ("synchronous", 2)))
    for mine, whole in zip(found[0]["weights"], plain[0]["weights"], strict=True):
        assert mine.allclose(whole, atol=1e-6)
