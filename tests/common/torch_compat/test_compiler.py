"""Any thread can tell whether `torch.compile` is at work."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from geartrain.common.torch_compat.compiler import is_any_thread_compiling


@pytest.mark.extended
def test_forward_and_lazily_compiled_backward_are_detected_also_after_a_reset():
    from torch._dynamo.backends.common import aot_autograd
    from torch._functorch.aot_autograd import make_boxed_func

    seen = []

    def compiler(graph, inputs):
        with ThreadPoolExecutor(1) as other_thread:
            seen.append(other_thread.submit(is_any_thread_compiling).result())
        return make_boxed_func(graph)

    for _ in range(2):
        torch.compiler.reset()
        seen.clear()
        loss = torch.compile(lambda x: x.sin().sum(), backend=aot_autograd(fw_compiler=compiler))(
            torch.ones(2, requires_grad=True)
        )
        assert seen == [True]
        assert not is_any_thread_compiling()
        loss.backward()
        assert seen == [True, True]
        assert not is_any_thread_compiling()
