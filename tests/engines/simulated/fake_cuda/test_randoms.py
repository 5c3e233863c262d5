"""Random numbers on a GPU that is not there: the CPU's, until a script tells the two apart."""

import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint

from tests.engines.simulated.fake_cuda.child import with_gpus

pytestmark = pytest.mark.multi


def _draws(device):
    torch.manual_seed(5)
    torch.cuda.manual_seed_all(5)
    found = [torch.rand(2), torch.randn(3, device=device), torch.randint(9, (3,)), F.dropout(torch.ones(9).to(device))]
    return [value.tolist() for value in found]


def test_a_script_draws_what_it_draws_on_the_cpu():
    here, there = with_gpus(lambda rank: (_draws("cpu"), _draws("cuda")))
    assert here == there


def test_a_seed_of_its_own_keeps_the_cpus_numbers_apart():
    """As where ranks load the same data and drop other units."""

    def work(rank, seed):
        torch.manual_seed(0)
        torch.cuda.manual_seed(seed)
        dropped = torch.rand(4, device="cuda").tolist()
        data = torch.rand(4).tolist()
        torch.manual_seed(0)
        return dropped, data, torch.rand(4, device="cuda").tolist()

    (first, data, together), (second, same, again) = (with_gpus(work, seed) for seed in (1, 2))
    assert first != second
    assert data == same == together == again


def test_states_are_kept_and_set():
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

    assert with_gpus(work) == (True, True, True, "cuda:0", True)
