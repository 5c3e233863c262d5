"""What is read off the C++ code of fused kernels, and what they cost."""

import pytest
import torch

from geartrain.common.torch_compat.compiler import Parameter, parameters_of
from geartrain.perf.capture.fused_cost import work_of_fused

# As the compiler writes them, without what lies around.
LOOKS_UP = """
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
UPDATES = """
extern "C"  void  kernel(float* in_out_ptr0, const float* in_ptr0)
{
    auto tmp0 = in_out_ptr0[static_cast<int64_t>(x0)];
    auto tmp1 = in_ptr0[static_cast<int64_t>(x0)];
    in_out_ptr0[static_cast<int64_t>(x0)] = tmp0 + tmp1;
}
"""


def test_parameters_are_read_off_the_code():
    assert parameters_of(LOOKS_UP) == [
        Parameter(0, reads=True, writes=False, looked_up=False),
        Parameter(1, reads=True, writes=False, looked_up=True),
        Parameter(2, reads=False, writes=True, looked_up=False),
    ]
    assert parameters_of(UPDATES) == [
        Parameter(0, reads=True, writes=True, looked_up=False),
        Parameter(1, reads=True, writes=False, looked_up=False),
    ]


@pytest.mark.parametrize(
    ("code", "arguments", "nbytes"),
    [
        # 16 numbers of 8 bytes, 16 rows of 64 elements of the table, and the same written.
        (
            LOOKS_UP,
            (torch.zeros(16, dtype=torch.int64), torch.zeros(1000, 64), torch.zeros(16, 64), 16),
            128 + 2 * 4096,
        ),
        # What is updated is read and written.
        (UPDATES, (torch.zeros(100), torch.zeros(100)), 3 * 400),
    ],
)
def test_tensors_cost_once_and_tables_by_what_is_looked_up(code, arguments, nbytes):
    work = work_of_fused(parameters_of(code), arguments)
    assert (work.nbytes, work.num_kernels, work.dtype) == (nbytes, 1, "fp32")
