"""Names the module and the parameters that an exception in a rank's script involves."""

from __future__ import annotations

import gc
import re
import traceback
from collections.abc import Sequence

from torch import Tensor, nn

from geartrain.common.torch_compat.introspection import is_flattened_by_fsdp
from geartrain.common.usercode.stack_frames import is_function_frame

_MAX_LISTED_TENSORS = 4


def live_modules() -> list[nn.Module]:
    """Return the modules that the script has built, each before its children."""
    modules = [item for item in gc.get_objects() if issubclass(type(item), nn.Module) and "_modules" in vars(item)]
    return sorted(modules, key=lambda module: -len(list(module.modules())))


def describe_involved(error: BaseException, modules: Sequence[nn.Module]) -> list[str]:
    """Return lines on the innermost running module and its tensors, or on the parameters that the message names."""
    names: dict[int, str] = {}
    parameters: list[Tensor] = []
    for root in modules:
        if id(root) not in names and not isinstance(root, nn.parallel.DistributedDataParallel):
            parameters += root.parameters()
            for name, member in (*root.named_modules(), *root.named_parameters(), *root.named_buffers()):
                names.setdefault(id(member), name)

    # A name in the message may be relative to a submodule.
    suffixes = tuple(f".{word}" for word in re.findall(r"\w+(?:\.\w+)+", str(error)))
    tensors = {names[id(param)]: param for param in parameters if f".{names[id(param)]}".endswith(suffixes)}
    lines: list[str] = []
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if is_function_frame(frame)]
    if frames and frames[-1].f_code.co_name == "_verify_param_shape_across_processes":
        lines.append("  change:  build and freeze the model alike on all ranks; take no size from a rank's own data")
        if number := re.search(r"params\[(\d+)\]", str(error)):
            differing = frames[-1].f_locals["tensors"][int(number[1])]
            tensors = {names[id(differing)]: differing}
    for frame in reversed(frames):
        if tensors or lines:
            break
        variables = frame.f_locals
        module = variables.get("self")
        if isinstance(module, nn.Module) and id(module) in names:
            kind = type(module).__name__
            lines.append(f"  module:  {names[id(module)]} ({kind})" if names[id(module)] else f"  module:  {kind}")
            tensors = {names[id(param)]: param for param in module.parameters(recurse=False)}
            tensors |= {name: value for name, value in variables.items() if isinstance(value, Tensor)}
            tensors |= {names[id(buffer)]: buffer for buffer in module.buffers(recurse=False)}
        elif not any(isinstance(other.f_locals.get("self"), nn.Module) for other in frames):  # as in an optimizer
            held = set(map(id, variables.values()))
            tensors = {names[id(param)]: param for param in parameters if id(param) in held}

    for name, tensor in list(tensors.items())[:_MAX_LISTED_TENSORS]:
        lines.append(f"  tensor:  {name}: {_describe_tensor(tensor)}")
    if len(tensors) > _MAX_LISTED_TENSORS:
        lines[-1] += f"; and {len(tensors) - _MAX_LISTED_TENSORS} more"
    callers = {type(frame.f_locals.get("self")).__name__ for frame in frames}
    is_in_module = bool(lines) and lines[0].startswith("  module:")
    if is_in_module and "FullyShardedDataParallel" not in callers and any(map(is_flattened_by_fsdp, tensors.values())):
        lines.append("  change:  FSDP gathers weights only in its forward; elsewhere, use FSDP.summon_full_params")
    return lines


def _describe_tensor(tensor: Tensor) -> str:
    text = f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)} on {tensor.device}"
    if hasattr(tensor, "placements"):
        return f"{text}, a DTensor with {', '.join(map(repr, tensor.placements))}"
    if is_flattened_by_fsdp(tensor):
        return f"{text}, flattened by FSDP"
    return f"{text}, not sharded"
