"""A stand-in for the user's model, with random weights, on which shardings are analyzed and verified."""

from __future__ import annotations

import copy
import inspect
import math
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.tensor_trees import tensors_in
from geartrain.core.model.side_effects import preserved_buffers

_NUM_SHARED_WEIGHT_OFFSETS = 61
_SHARED_WEIGHT_OFFSET_STRIDE = 16
"""Count and spacing, in elements, of the offsets at which equally shaped random weights view one storage.

Sharing the storage saves memory, and the offsets give the weights different values.
"""


def upcast_to_fp32(tensor: Tensor) -> Tensor:
    """Cast a 16-bit float tensor to float32, so that rounding errors are not mistaken for sharding errors."""
    if tensor.dtype in (torch.float16, torch.bfloat16):
        return tensor.float()
    return tensor


def copy_with_random_weights(model: nn.Module, device: torch.device) -> nn.Module:
    """Return a copy of `model`, which may be on the meta device, with random trainable weights.

    Parameters of equal shape overlap in memory, so the copy is only as large as one block of each kind. Random
    weights also expose errors that zero-initialized biases and gates would hide.
    """
    storages = dict[object, Tensor]()
    replacements = dict[int, Any]()
    for index, parameter in enumerate(model.parameters()):
        if not parameter.is_floating_point():
            continue
        shape = parameter.shape
        dtype = torch.promote_types(parameter.dtype, torch.float32)
        if (shape, dtype) not in storages:
            storages[shape, dtype] = _random_weight_storage(shape, dtype, device)
        offset = index % _NUM_SHARED_WEIGHT_OFFSETS * _SHARED_WEIGHT_OFFSET_STRIDE
        values = storages[shape, dtype].narrow(0, offset, shape.numel())
        replacements[id(parameter)] = nn.Parameter(values.view(shape))
    for buffer in model.buffers():
        values = buffer
        if buffer.is_meta:
            values = torch.rand(buffer.shape, device=device).to(buffer.dtype)
        replacements[id(buffer)] = upcast_to_fp32(values).to(device, copy=True)
    return copy_detached(model, replacements)  # type: ignore[no-any-return]


def _random_weight_storage(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return enough random values for a weight at any of the offsets, scaled so that activations stay near 1."""
    numel = shape.numel() + _NUM_SHARED_WEIGHT_OFFSETS * _SHARED_WEIGHT_OFFSET_STRIDE
    storage = torch.empty(numel, dtype=dtype, device=device)
    if len(shape) <= 1:  # a bias, or the scale of a norm
        return storage.uniform_(0.2, 1.0)
    if len(shape) == 3:  # the stacked matrices of experts
        fan_in = shape[2]
    else:
        fan_in = math.prod(shape[1:])
    return storage.normal_(0, max(fan_in, 1) ** -0.5)


def copy_sharing_weights(module: nn.Module) -> nn.Module:
    """Return a copy of `module` whose parameters are new leaves over the same memory."""
    leaves = {id(item): nn.Parameter(item.detach(), item.requires_grad) for item in module.parameters()}
    return copy_detached(module, leaves)  # type: ignore[no-any-return]


class _DetachOnCopy(torch.overrides.TorchFunctionMode):
    """Lets `deepcopy` copy tensors that are part of an autograd graph, such as those in a key/value cache."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__:
            return args[0].detach().clone()
        return func(*args, **(kwargs or {}))


def copy_detached(value: Any, replacements: dict[int, Any]) -> Any:
    """Deep-copy `value`, detaching tensors from autograd. `replacements` maps object ids to their substitutes."""
    with _DetachOnCopy():
        return copy.deepcopy(value, replacements)


def copy_arguments(arguments: Any, fn: Callable[[Tensor], Tensor]) -> Any:
    """Return a deep copy of a call's arguments, with `fn` applied to the tensors in tuples, lists and mappings."""
    return copy_detached(arguments, {id(tensor): fn(tensor) for tensor in tensors_in(arguments)})


def _module_structure_key(module: nn.Module) -> str:
    """Describe `module` so that repeated blocks, which differ only in their index, get equal descriptions."""
    parts: list[object] = [(name, parameter.shape) for name, parameter in module.named_parameters()]
    for child in module.modules():
        parts.append(type(child))
        for name, value in vars(child).items():
            if isinstance(value, int | float | str) and not name.endswith(("_idx", "_id")):
                parts.append((name, value))
            elif inspect.isroutine(value):  # such as an activation function
                parts.append(getattr(value, "__code__", value))
    return repr(parts)


class VerificationModel:
    """Runs the user's loss on a random copy of the model, and records how its modules are called.

    Attributes:
        model: The copy. It is in training mode, except for the modules that would draw random numbers.
        random: Whether the model draws random numbers in training.
        calls: Number of calls of each module, in order of first call.
        kinds: For each recorded module, the first module with the same structure and input shapes.
        producers: For each recorded module, the one whose output is its first input, if any.
        reference_loss: Loss of the unsplit copy, set by `record_module_inputs`.
    """

    def __init__(self, model: nn.Module, loss: Callable[[nn.Module], Tensor], device: torch.device) -> None:
        self.model = copy_with_random_weights(model, device).train()
        self.loss = loss
        self.device = device
        self.calls = Counter[str]()
        self.kinds = dict[str, str]()
        self.producers = dict[str, str]()
        self.reference_loss = math.nan
        self._arguments = dict[str, Any]()
        self._first_by_structure = dict[str, str]()
        self._last_output: tuple[str, Callable[[], Tensor | None]] = "", lambda: None
        self._initial_buffers = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
        random_types = self._find_module_types_using_rng()
        self.random = bool(random_types)
        # Sharded and unsharded modules can be compared only without random numbers. The other modules stay in
        # training mode, so that the comparison covers batch norm and training-only code.
        for module in self.model.modules():
            module.training = type(module) not in random_types
        if self.random and self._find_module_types_using_rng():  # e.g. a module that follows its parent's mode
            for module in self.model.modules():
                module.training = hasattr(module, "running_mean")
            self._find_module_types_using_rng()  # counts the calls in the final mode

    @torch.no_grad()
    def _find_module_types_using_rng(self) -> set[type]:
        """Run the model, count `calls`, and return the types of the modules whose own code draws random numbers."""
        random_types: set[type] = set()
        state = self.rng_state()
        stack: list[type] = [object]  # the running modules; `object` stands for the loss function

        def check_draws() -> None:
            nonlocal state
            previous = state
            state = self.rng_state()
            if not torch.equal(previous, state):
                random_types.add(stack[-1])

        def enter(name: str, module: nn.Module, *_: Any) -> None:
            check_draws()
            self.calls[name] += 1
            stack.append(type(module))

        def leave(*_: Any) -> None:
            check_draws()
            stack.pop()

        self.calls.clear()
        with self._forward_pre_hooks(dict(self.model.named_modules()), enter) as hooks:
            for module in self.model.modules():
                hooks.enter_context(module.register_forward_hook(leave))
            self.loss(self.model)
        check_draws()
        return random_types

    def current_and_initial_modules(self, name: str) -> Iterator[nn.Module]:
        """Yield the module `name` and, if running has changed its buffers, a copy with their initial values.

        A running maximum, for example, no longer changes once it has seen the example batch.
        """
        module = self.model.get_submodule(name)
        yield module
        replacements: dict[int, Any] = {}
        for key, current in module.named_buffers(name):
            initial = self._initial_buffers.get(key, current)
            if current.shape == initial.shape and not current.to_dense().equal(initial.to_dense()):
                replacements[id(current)] = initial
        if replacements:
            for parameter in module.parameters():
                replacements[id(parameter)] = parameter  # shared instead of copied
            yield copy_detached(module, replacements)

    def rng_state(self) -> Tensor:
        """Return the state of the default generators of the CPU and the device."""
        states = [torch.get_rng_state()]
        if self.device.type == "cuda":
            states.append(torch.cuda.get_rng_state(self.device))
        return torch.cat(states)

    def record_module_inputs(self, names: Collection[str]) -> None:
        """Run the model and record the forward arguments of the modules `names`, once per distinct module structure."""
        # Autograd shows which inputs need gradients. There is no backward pass, so nothing needs to be saved.
        discard = torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, lambda _: torch.empty(0))
        with discard, preserved_buffers(self.model), self._forward_pre_hooks(names, self._record_call) as hooks:
            for name in names:
                module = self.model.get_submodule(name)
                hooks.enter_context(module.register_forward_hook(partial(self._record_output, name)))
            self.reference_loss = self.loss(self.model).item()

    def recorded_arguments(self, name: str) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return a fresh copy of the recorded positional and keyword arguments for the module `name`."""
        args, kwargs = copy_arguments(self._arguments[self.kinds[name]], _new_leaf_tensor)
        return args, kwargs

    @contextmanager
    def _forward_pre_hooks(self, names: Collection[str], hook: Callable[..., None]) -> Iterator[ExitStack]:
        with ExitStack() as hooks:
            for name in names:
                module = self.model.get_submodule(name)
                hooks.enter_context(module.register_forward_pre_hook(partial(hook, name), with_kwargs=True))
            yield hooks

    def _record_call(self, name: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        if name in self.kinds:
            return
        inputs = list(tensors_in((args, kwargs)))
        structure = _module_structure_key(module) + repr([(tensor.shape, tensor.requires_grad) for tensor in inputs])
        self.kinds[name] = self._first_by_structure.setdefault(structure, name)
        if self.kinds[name] == name:
            self._arguments[name] = copy_arguments((args, kwargs), _new_leaf_tensor)
        producer, output = self._last_output
        if inputs and inputs[0] is output() and self.calls[name] == self.calls[producer] == 1:
            self.producers[name] = producer

    def _record_output(self, name: str, module: nn.Module, args: Any, output: Any) -> None:
        tensors = list(tensors_in(output))
        if tensors:
            self._last_output = name, weakref.ref(tensors[0])


def _new_leaf_tensor(tensor: Tensor) -> Tensor:
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)
