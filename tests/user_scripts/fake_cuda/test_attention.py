"""Compares the fused attention and RMSNorm kernels with PyTorch's CPU implementations."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from tests.user_scripts.fake_cuda.child_process import peak_bytes, with_fake_gpus

pytestmark = pytest.mark.multi
sdpa = F.scaled_dot_product_attention


def output_and_gradients(function, inputs, device):
    inputs = [tensor.to(device, copy=True).requires_grad_(tensor.is_floating_point()) for tensor in inputs]
    out = function(*inputs)
    out.sin().sum().backward()
    return [out.cpu(), *(tensor.grad.cpu() for tensor in inputs if tensor.requires_grad)]


def assert_matches_cpu(function, *inputs, reference=None):
    tolerance = 1e-2 if inputs[0].dtype is torch.float16 else 1e-5
    with sdpa_kernel(SDPBackend.MATH):
        expected = output_and_gradients(reference or function, inputs, "cpu")
    torch.testing.assert_close(output_and_gradients(function, inputs, "cuda"), expected, atol=tolerance, rtol=tolerance)


def test_outputs_and_gradients_match_unfused_implementations():
    def work(rank):
        torch.manual_seed(0)
        (q, k, v) = torch.randn(3, 2, 4, 8, 8)
        bias = torch.randn(8, 8)
        grouped = q.half(), k[:, :2].half(), v[:, :2].half()
        assert_matches_cpu(partial(sdpa, is_causal=True, enable_gqa=True), *grouped)
        assert_matches_cpu(partial(sdpa, is_causal=True, scale=0.2), q, k, v[..., :4])
        assert_matches_cpu(sdpa, q, k, v, bias)
        assert_matches_cpu(sdpa, q[0], k[0], v[0], bias > 0)
        assert_matches_cpu(lambda x, weight: F.rms_norm(x, (8, 8), weight), q, bias)

        def with_dropout(q, k, v):
            torch.cuda.manual_seed(1)
            return sdpa(q, k, v, dropout_p=0.25, enable_gqa=True)

        def with_known_mask(q, k, v):
            return (sdpa(q, k, identity, enable_gqa=True) * kept / 0.75) @ v.repeat_interleave(2, 1)

        identity = torch.eye(8).half().repeat(2, 2, 1, 1)  # as values, it makes attention return its weights
        kept = with_dropout(grouped[0].cuda(), grouped[1].cuda(), identity.cuda()).cpu() > 0
        assert 0.65 < kept.float().mean() < 0.85
        assert_matches_cpu(with_dropout, *grouped, reference=with_known_mask)

    with_fake_gpus(work)


@pytest.mark.extended
def test_packed_sequences_match_a_block_mask():
    varlen = pytest.importorskip("torch.nn.attention.varlen")

    def work(rank):
        torch.manual_seed(0)
        bounds = torch.tensor([0, 3, 8], dtype=torch.int32).cuda()
        mask = torch.block_diag(torch.ones(3, 3), torch.ones(5, 5)).tril().triu(-2).bool()
        assert_matches_cpu(
            lambda *qkv: varlen.varlen_attn(*qkv, bounds, bounds, 5, 5, window_size=(2, 0)),
            *torch.randn(3, 8, 2, 8).half(),
            reference=lambda *qkv: sdpa(*(tensor.transpose(0, 1) for tensor in qkv), mask).transpose(0, 1),
        )

    with_fake_gpus(work)


def test_grouped_queries_without_flash_attention_get_the_kernel_that_pytorch_documents():
    is_supported = "Memory-efficient attention also supports" in sdpa.__doc__

    def work(rank):
        q, k, v = torch.randn(3, 2, 4, 8, 8)
        assert_matches_cpu(partial(sdpa, is_causal=True, enable_gqa=True), q, k[:, :2], v[:, :2])
        assert ("_scaled_dot_product_efficient_attention" in rank.seen) == is_supported

    with_fake_gpus(work)


def test_grouped_queries_and_dropout_keep_no_scores():
    def work(rank):
        q = torch.ones(1, 4, 256, 16, device="cuda", dtype=torch.bfloat16, requires_grad=True)
        assert peak_bytes(lambda: sdpa(q, q[:, :2], q[:, :2], dropout_p=0.1, enable_gqa=True)) < 1.2 * q.nbytes
        assert rank.seen.count("_scaled_dot_product_flash_attention") == 1 and "bmm" not in rank.seen
        with sdpa_kernel(SDPBackend.FLASH_ATTENTION), pytest.raises(RuntimeError, match="No available kernel"):
            sdpa(*[q.float()] * 3)

    with_fake_gpus(work)
