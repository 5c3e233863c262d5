"""`train(compile=True)`."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.core.compilation import CompiledBlocks
from geartrain.core.layout import single_rank_layout
from geartrain.strategies.activation_checkpointing.recomputation import apply_activation_checkpointing

# Both come from within the compiler.
pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit", "ignore:The .grad attribute")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(4, 8)
        self.down = nn.Linear(8, 4)

    def forward(self, hidden):
        return hidden + self.down(self.up(hidden).tanh())


def make_task(backend):
    def loss(model, batch):
        torch.compiler.set_stance(force_backend=backend)  # here, to reach the workers' processes
        return model(batch[0]).square().mean()

    return gt.Task(
        model=lambda: nn.Sequential(Block(), Block()),
        train_data=TensorDataset(torch.randn(24, 4, generator=torch.Generator().manual_seed(0))),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


@pytest.fixture(autouse=True)
def forget_compiled_code():
    yield
    torch.compiler.set_stance("default")
    torch.compiler.reset()


@pytest.mark.extended
@pytest.mark.parametrize("recomputes", [False, True])
def test_each_block_runs_compiled_and_all_share_one_graph(recomputes):
    graphs = []
    calls = []

    def backend(graph, inputs):
        graphs.append(graph)
        return lambda *args: calls.append(graph) or graph(*args)

    task = make_task(backend)
    model = task.build_model(0)
    names = list(model.state_dict())
    if recomputes:
        apply_activation_checkpointing(model, ["0", "1"], single_rank_layout("full"), [])
    blocks = CompiledBlocks(task, model)
    assert blocks.notes()  # nothing has run
    # The blocks get equal code only if the inputs of both require gradients.
    task.compute_loss(model, task.example_batch(4).map(torch.Tensor.requires_grad_))
    assert (len(graphs), len(calls)) == (1, 2)
    assert blocks.notes() == [] and list(model.state_dict()) == names


@pytest.mark.extended
def test_copy_of_a_compiled_model_uses_its_own_weights():
    task = make_task("eager")
    model = task.build_model(0)
    CompiledBlocks(task, model)
    duplicate = copy.deepcopy(model)
    task.compute_loss(duplicate, task.example_batch(4)).mean.backward()
    assert duplicate[0].up.weight.grad is not None and model[0].up.weight.grad is None


def test_compile_is_rejected_where_it_cannot_work(monkeypatch):
    with pytest.raises(ConfigurationError, match="compile"):
        gt.train("digits", steps=1, compile=True, engine="simulated")
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(ConfigurationError, match="no-such-compiler"):
        gt.train("digits", steps=1, compile=True, device="cpu")


@pytest.mark.multi
@pytest.mark.timeout(900)  # with an empty cache, Inductor takes minutes on a busy machine
@pytest.mark.parametrize(
    ("strategy", "backend"),
    [
        pytest.param("fsdp:activation_checkpoint=full", "aot_eager", marks=pytest.mark.extended),
        *(pytest.param(name, None, marks=pytest.mark.slow) for name in ("ddp", "fsdp", "pipeline", "tensor_parallel")),
    ],
)
def test_compiled_training_equals_eager_training(strategy, backend):
    train = partial(gt.train, make_task(backend), steps=3, batch=8)
    eager = train(engine="simulated", cluster="ethernet-10g")
    compiled = train(strategy=strategy, workers=2, compile=True, device="cpu")
    assert compiled.quality.losses == pytest.approx(eager.quality.losses, rel=1e-5)
    assert not [note for note in compiled.notes if "compil" in note]
    torch.testing.assert_close(compiled.model.state_dict(), eager.model.state_dict())
