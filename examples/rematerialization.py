"""Five ways to choose which activations to recompute or swap, with their saved bytes and FLOPs. Uses only PyTorch.

Run it with `python examples/rematerialization.py`.
"""

import itertools
import math
import os
from types import SimpleNamespace

import torch
from functorch.compile import config as partitioner_config
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.checkpoint import checkpoint_sequential

WIDTHS = (64, 256, 32, 192, 128, 48, 320, 96, 64)
FLOPS_PER_COPIED_BYTE = 125  # an A100 on PCIe 4 has 12,500, but real layers are about 100 times as wide


def make_layers():
    return nn.Sequential(*(nn.Sequential(nn.Linear(*pair), nn.Tanh()) for pair in itertools.pairwise(WIDTHS)))


def compile_with_budget(layers, inputs, fraction, solver):
    """Let `torch.compile` save at most `fraction` of the activations, chosen by the solver "ilp" or "greedy"."""
    torch.compiler.reset()  # a change of the budget does not trigger recompilation
    with partitioner_config.patch(activation_memory_budget=fraction, activation_memory_budget_solver=solver):
        compiled = torch.compile(layers, backend="aot_eager", fullgraph=True)
        compiled(inputs).sum().backward()
    return compiled


class DynamicRematerializer:
    """Runs deterministic, out-of-place layers in sequence, and keeps at most `budget` bytes of their outputs.

    When over budget, it evicts the output with the least `recompute cost / (bytes * staleness)`, as in Dynamic Tensor
    Rematerialization (Kirisame et al., arXiv 2006.09616). A layer's cost is its parameter count. Tensors inside a layer
    are never evicted. Create one instance for each forward pass.
    """

    def __init__(self, layers, budget):
        self.layers, self.budget = layers, budget
        self.costs = [sum(parameter.numel() for parameter in layer.parameters()) for layer in layers]
        self.outputs, self.last_use, self.clock, self.peak_bytes = {}, {}, 0, 0

    def __call__(self, inputs):
        self.inputs = inputs.detach()
        for index in range(len(self.layers)):
            inputs = self.run_layer(index, inputs)
        return inputs

    def run_layer(self, index, inputs):
        """Run a layer so that autograd saves the indices of its input and output instead of the tensors."""
        handles = []

        def pack_tensor(tensor):
            handles.append(SimpleNamespace(tensor=tensor.detach(), index=None))
            return handles[-1]

        with saved_tensors_hooks(pack_tensor, self.unpack_tensor):
            outputs = self.layers[index](inputs)
        for handle in handles:
            if handle.tensor.is_set_to(outputs):
                handle.tensor, handle.index = None, index
            elif handle.tensor.is_set_to(inputs):
                handle.tensor, handle.index = None, index - 1
        self.store_output(index, outputs.detach())
        return outputs

    def unpack_tensor(self, handle):
        if handle.index is None:
            return handle.tensor
        # Backward has passed the later layers.
        self.outputs = {index: tensor for index, tensor in self.outputs.items() if index <= handle.index}
        return self.load_output(handle.index)

    @torch.no_grad()
    def load_output(self, index):
        if index < 0:
            return self.inputs
        tensor = self.outputs[index] if index in self.outputs else self.layers[index](self.load_output(index - 1))
        self.store_output(index, tensor)
        return tensor

    def store_output(self, index, tensor):
        if tensor.nbytes > self.budget:
            raise ValueError(f"layer {index} returns {tensor.nbytes} bytes; raise the budget of {self.budget}")
        self.clock += 1
        self.outputs[index], self.last_use[index] = tensor, self.clock
        while (nbytes := sum(output.nbytes for output in self.outputs.values())) > self.budget:
            del self.outputs[min(self.outputs.keys() - {index}, key=self.eviction_score)]
        self.peak_bytes = max(self.peak_bytes, nbytes)

    def eviction_score(self, index):
        # Evicted neighbors count, because this output needs them, or they need it, to be recomputed.
        start = max((other for other in self.outputs if other < index), default=-1) + 1
        stop = min((other for other in self.outputs if other > index), default=index + 1)
        return sum(self.costs[start:stop]) / (self.outputs[index].nbytes * (self.clock - self.last_use[index]))


def plan_swaps(flops, nbytes, budget, flops_per_copied_byte):
    """Return "keep", "swap" or "recompute" for each layer's output, so that at most `budget` bytes are kept.

    As in Capuchin (Peng et al., ASPLOS 2020), each choice frees memory at the least cost per byte. A swap is free while
    the copies to the host and back take less time than the later layers' forward and backward passes.
    """
    plan = ["keep"] * len(nbytes)

    def total_bytes(action):
        return sum(size for size, planned in zip(nbytes, plan, strict=True) if planned == action)

    def cost_per_byte(choice):
        index, action = choice
        if action == "swap":
            copy_flops = 2 * flops_per_copied_byte * (total_bytes("swap") + nbytes[index])
            return max(0, copy_flops - 3 * sum(flops[index + 1 :])) / nbytes[index]
        start = max((other for other in range(index) if plan[other] != "recompute"), default=-1) + 1
        return sum(flops[start : index + 1]) / nbytes[index]

    while total_bytes("keep") > budget:
        kept = (index for index, action in enumerate(plan) if action == "keep")
        index, plan[index] = min(itertools.product(kept, ("swap", "recompute")), key=cost_per_byte)
    return plan


class PlannedSwapper(DynamicRematerializer):
    """Follows the result of `plan_swaps`. Its copies are synchronous; a runtime would prefetch them on a stream."""

    def __init__(self, layers, plan):
        super().__init__(layers, budget=math.inf)
        self.plan, self.on_host = plan, {}

    def load_output(self, index):
        return self.on_host[index].to(self.inputs.device) if index in self.on_host else super().load_output(index)

    def store_output(self, index, tensor):
        if self.plan[index] == "keep":
            super().store_output(index, tensor)
        elif self.plan[index] == "swap":
            self.on_host[index] = tensor.to("cpu", copy=True)


def measure_step(forward, layers, inputs):
    """Return the activation bytes that autograd saves, the matmul FLOPs and the gradients of one step."""
    storages = {}

    def record_storage(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    with torch.autograd.profiler.profile(with_flops=True) as profile:
        with saved_tensors_hooks(record_storage, lambda tensor: tensor):
            outputs = forward(inputs)
        gradients = torch.autograd.grad(outputs.sum(), list(layers.parameters()))
    for tensor in (inputs, *layers.parameters()):
        storages.pop(tensor.data_ptr(), None)
    flops = sum(event.flops for event in profile.function_events if event.name.endswith("mm"))
    return SimpleNamespace(nbytes=sum(storages.values()), flops=flops, gradients=gradients)


def compare_methods(fraction=0.5):
    """Measure one step with each method, with a budget of `fraction` of the activations."""
    layers, inputs = make_layers(), torch.randn(512, WIDTHS[0])
    segments = round(math.sqrt(len(layers)))
    steps = {
        "none": measure_step(layers, layers, inputs),
        "sqrt": measure_step(lambda x: checkpoint_sequential(layers, segments, x, use_reentrant=False), layers, inputs),
    }
    for solver in ("ilp", "greedy"):
        steps[solver] = measure_step(compile_with_budget(layers, inputs, fraction, solver), layers, inputs)
    budget = fraction * steps["none"].nbytes
    flops = [2 * len(inputs) * math.prod(pair) for pair in itertools.pairwise(WIDTHS)]
    nbytes = [len(inputs) * width * inputs.element_size() for width in WIDTHS[1:]]
    plan = plan_swaps(flops, nbytes, budget, FLOPS_PER_COPIED_BYTE)
    for name, runner in {
        "dynamic": DynamicRematerializer(layers, budget),
        "swap": PlannedSwapper(layers, plan),
    }.items():
        steps[name] = measure_step(runner, layers, inputs)
        steps[name].nbytes += runner.peak_bytes
    return steps


if __name__ == "__main__":
    os.environ.setdefault("KINETO_LOG_LEVEL", "6")  # silences the profiler
    steps = compare_methods()
    for name, step in steps.items():
        print(f"{name:8} keeps {step.nbytes / 1e6:.2f} MB, FLOPs {step.flops / steps['none'].flops - 1:+.0%}")
