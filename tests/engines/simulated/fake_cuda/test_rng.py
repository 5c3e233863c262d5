"""Tests that fake CUDA devices share the CPU generator until they are seeded separately."""

import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint

from tests.engines.simulated.fake_cuda.child_process import with_fake_gpus

pytestmark = pytest.mark.multi


def _draws(device):
    torch.manual_seed(5)
    torch.cuda.manual_seed_all(5)
    found = [torch.rand(2), torch.randn(3, device=device), torch.randint(9, (3,)), F.dropout(torch.ones(9).to(device))]
    return [value.tolist() for value in found]


def test_random_values_match_cpu():
    here, there = with_fake_gpus(lambda rank: (_draws("cpu"), _draws("cuda")))
    assert here == there


def test_device_seed_does_not_affect_cpu_generator():
    """This models ranks that load the same data but use different dropout masks."""

    def work(rank, seed):
        torch.manual_seed(0)
        torch.cuda.manual_seed(seed)
        dropped = torch.rand(4, device="cuda").tolist()
        data = torch.rand(4).tolist()
        torch.manual_seed(0)
        return dropped, data, torch.rand(4, device="cuda").tolist()

    (first, data, together), (second, same, again) = (with_fake_gpus(work, seed) for seed in (1, 2))
    assert first != second
    assert data == same == together == again


def test_rng_state_can_be_saved_and_restored():
    def work(rank):
        x = torch.ones(64, device="cuda", requires_grad=True)
        y = checkpoint(lambda x: F.dropout(x, 0.5), x, use_reentrant=False)  # runs again in backward, with its state
        y.sum().backward()
        state = torch.cuda.get_rng_state()
        first = torch.rand(3, device=0)
        torch.cuda.set_rng_state(state)
        generator = torch.Generator(device="cuda").manual_seed(1)
        drawn = torch.rand(2, device="cuda", generator=generator)
        return (
            torch.equal(y.detach(), x.grad),
            torch.equal(first, torch.rand(3, device=0)),
            torch.equal(drawn.cpu(), torch.rand(2, generator=torch.Generator().manual_seed(1))),
            str(generator.device),
            isinstance(torch.default_generator, torch.Generator),
        )

    assert with_fake_gpus(work) == (True, True, True, "cuda:0", True)
