"""Tests of parsing the C++ source of fused kernels and estimating their cost."""

import pytest
import torch
from geartrain.user_scripts.fused_kernel_cost import fused_kernel_cost

from geartrain.common.torch_compat.compiler import KernelParameter, parse_kernel_parameters

# Kernels as Inductor generates them, without the surrounding code.
EMBEDDING_KERNEL = """
extern "C"  void  kernel(const int64_t* in_ptr0,
                       const float* in_ptr1,
                       float* out_ptr0,
                       const int64_t ks0)
{
    for(int64_t x0=static_cast<int64_t>(0L); x0<static_cast<int64_t>(ks0); x0+=static_cast<int64_t>(1L))
    {
        auto tmp0 = in_ptr0[static_cast<int64_t>(x0)];
        auto tmp4 = at::vec::Vectorized<float>::loadu(in_ptr1 + static_cast<int64_t>(x1 + 64L*tmp0), 8);
        tmp4.store(out_ptr0 + static_cast<int64_t>(x1 + 64L*(c10::div_floor_integer(x0, 2L))));
    }
}
"""
IN_PLACE_ADD_KERNEL = """
extern "C"  void  kernel(float* in_out_ptr0, const float* in_ptr0)
{
    auto tmp0 = in_out_ptr0[static_cast<int64_t>(x0)];
    auto tmp1 = in_ptr0[static_cast<int64_t>(x0)];
    in_out_ptr0[static_cast<int64_t>(x0)] = tmp0 + tmp1;
}
"""


def test_kernel_parameters_are_parsed_from_source():
    assert parse_kernel_parameters(EMBEDDING_KERNEL) == [
        KernelParameter(0, reads=True, writes=False, indirectly_indexed=False),
        KernelParameter(1, reads=True, writes=False, indirectly_indexed=True),
        KernelParameter(2, reads=False, writes=True, indirectly_indexed=False),
    ]
    assert parse_kernel_parameters(IN_PLACE_ADD_KERNEL) == [
        KernelParameter(0, reads=True, writes=True, indirectly_indexed=False),
        KernelParameter(1, reads=True, writes=False, indirectly_indexed=False),
    ]


@pytest.mark.parametrize(
    ("code", "arguments", "nbytes"),
    [
        # Reads 16 indices of 8 bytes and 16 table rows of 64 elements, and writes as many rows.
        (
            EMBEDDING_KERNEL,
            (torch.zeros(16, dtype=torch.int64), torch.zeros(1000, 64), torch.zeros(16, 64), 16),
            128 + 2 * 4096,
        ),
        # A tensor updated in place is both read and written.
        (IN_PLACE_ADD_KERNEL, (torch.zeros(100), torch.zeros(100)), 3 * 400),
    ],
)
def test_fused_cost_counts_tensors_once_and_only_indexed_rows(code, arguments, nbytes):
    work = fused_kernel_cost(parse_kernel_parameters(code), arguments)
    assert (work.nbytes, work.num_kernels, work.dtype) == (nbytes, 1, "fp32")
