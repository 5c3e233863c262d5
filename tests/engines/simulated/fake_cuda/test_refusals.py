"""What a GPU that is not there cannot do names the script's line and the way round."""

import pytest
import torch

from geartrain.common.errors import ScriptError
from geartrain.engines.simulated.fake_cuda.refusals import advice
from tests.engines.simulated.fake_cuda.child import with_gpus


@pytest.mark.multi
@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize(
    ("ask", "words"),
    [
        (lambda: torch.cuda.CUDAGraph(), ["captures a CUDA graph", "without capturing"]),
        (lambda: torch.cuda.graph(None), ["captures a CUDA graph"]),
        (lambda: torch.nested.nested_tensor([torch.ones(2)], device="cuda") * 2, ["old layout", "torch.jagged"]),
        (lambda: torch.cuda.ExternalStream(7), ["another CUDA library", "torch.cuda.Stream()"]),
    ],
)
def test_refusals(ask, words):
    def work(rank):
        with pytest.raises(ScriptError) as caught:
            ask()
        return str(caught.value)

    text = with_gpus(work)
    for word in [*words, "test_refusals.py:", "change:"]:
        assert word in text, text


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ("ModuleNotFoundError: No module named 'flash_attn'", "scaled_dot_product_attention"),
        ("ModuleNotFoundError: No module named 'triton'", "own operations"),
        ("RuntimeError: 0 active drivers ([]). There should only be one.", "own operations"),
        ("OSError: CUDA_HOME environment variable is not set.", "kernels in CUDA"),
        ("RuntimeError: Expected all tensors to be on the same device, cuda:0 and cpu!", ""),
        ("ModuleNotFoundError: No module named 'flask'", ""),
    ],
)
def test_advice_for_kernels_of_a_scripts_own(said, words):
    text = advice(said)
    assert words in text
    assert bool(text) == bool(words)
