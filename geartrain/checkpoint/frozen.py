"""Leaves frozen parameters out of checkpoints if the task builds them again, as it does the base of a LoRA model.

Leaving out one that a later process cannot rebuild would lose the run, so a parameter must pass three tests:

- Its values come from files that the model function reads, or from constants. Random numbers may differ on another
  processor. Tensors and arrays from outside the function may have been random when the script created them.
- A build with another seed gives the same values. That is known for the weights that a built-in task reads from files.
- Training has not changed it on any worker. This is tested at each checkpoint, since `after_step` may write to it.

The checkpoint keeps a checksum instead, with which a resumed run notices another base.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn

from geartrain.checkpoint.serialization import RebuiltTensor
from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import MAX_SEED
from geartrain.common.tensor_trees import tensor_storages_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.modules import mutated_arguments
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin
from geartrain.core.task.initial_model import PRETRAINED_MARK, free_initial_model, initial_model, kept_seed
from geartrain.core.task.large_model import has_room_for_models, initial_state_dict

_OVERWRITING_OPS = {"copy_", "fill_", "zero_"}

_Origins = frozenset[weakref.ref[UntypedStorage] | None]
"""The storages from which values were computed that no operator produced. None stands for unrepeatable values."""


class _OriginTracker(DispatchMode):
    """Follows where the values of each storage come from while a model is built."""

    def __init__(self) -> None:
        super().__init__()
        self._origins = weakref.WeakKeyDictionary[UntypedStorage, _Origins]()
        self._last_wrapped: Callable[[], UntypedStorage | None] = lambda: None

    def origins(self, storage: UntypedStorage) -> _Origins:
        return self._origins.get(storage, frozenset([weakref.ref(storage)]))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        name = func.overloadpacket.__name__
        if name == "set_":  # the storage keeps its origins
            self._last_wrapped = weakref.ref(result.untyped_storage())
            return result
        if name == "lift_fresh":
            # A NumPy array or a list became a tensor. Or a storage did, which is how safetensors maps its files.
            storage = self._last_wrapped()
            is_storage = storage is not None and storage.data_ptr() == result.data_ptr()
            if result.numel() > 1 and not is_storage:
                self._origins[result.untyped_storage()] = frozenset([None])
            return result
        inputs = list(tensor_storages_in((args, kwargs)))
        read = inputs
        if name in _OVERWRITING_OPS and args[0].nbytes == args[0].untyped_storage().nbytes():
            read = list(tensor_storages_in(args[1:]))
        origins: _Origins = frozenset().union(*map(self.origins, read))
        if torch.Tag.nondeterministic_seeded in func.tags:
            origins |= {None}
        created = [storage for storage in tensor_storages_in(result) if storage not in inputs]
        for storage in (*created, *tensor_storages_in(mutated_arguments(func, args, kwargs))):
            self._origins[storage] = origins
        return result


def _frozen_parameters(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for name, value in model.state_dict(keep_vars=True).items():
        if type(value) is nn.Parameter and not value.requires_grad and _is_dense(value):
            yield name, value


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided and not (value.is_meta or value.is_quantized)


def _build_and_trace(task: Task, seed: int, *, lazy: bool) -> dict[str, tuple[str, _Origins]]:
    traced: dict[str, tuple[str, _Origins]] = {}
    if task.quantized:  # its weights come from files, through kernels and tables that the tracker cannot follow
        for name, value in task.build_model(seed).named_parameters(remove_duplicate=False):
            if not value.requires_grad:
                traced[name] = (tensor_checksum(value), frozenset())
        return traced

    def build() -> nn.Module:
        tracker = _OriginTracker()
        with tracker:
            model = task.build_model(seed)
        for name, parameter in _frozen_parameters(model):
            traced[name] = (tensor_checksum(parameter), tracker.origins(parameter.untyped_storage()))
        return model

    if lazy:
        DeferredInitModel(build)
    else:
        build()
    return traced


def find_rebuilt_parameters(task: Task, seed: int, *, lazy: bool = False) -> dict[str, str]:
    """Return the checksums of the frozen parameters that pass the first two tests, by name. Builds the model.

    Args:
        lazy: Keep only a few weights in memory at a time.
    """
    if is_builtin(task) and not lazy:
        model = initial_model(task, seed)
        if any(vars(module).get(PRETRAINED_MARK) for module in model.modules()):
            parameters = model.named_parameters(remove_duplicate=False)
            return {name: tensor_checksum(value) for name, value in parameters if not value.requires_grad}
        del model
    # The traced model must be freed, so the run's own model is the one to compare it with.
    if kept_seed() is not None and not has_room_for_models(task, 2):
        free_initial_model()
    traced = _build_and_trace(task, (seed + 1) % MAX_SEED, lazy=lazy)
    gc.collect()  # what is left of the origins now does not belong to that model
    candidates = {}
    for name, (checksum, origins) in traced.items():
        if all(origin is not None and origin() is None for origin in origins):
            candidates[name] = checksum
    if not candidates:
        return {}
    are_from_files = all(origins for _, origins in traced.values())
    if are_from_files and is_builtin(task):
        return candidates
    other = initial_state_dict(task, seed, lazy=lazy)
    return {name: checksum for name, checksum in candidates.items() if _has_checksum(other.get(name), checksum)}


def _has_checksum(value: Any, checksum: str) -> bool:
    return _is_dense(value) and tensor_checksum(value) == checksum


def omitted_checksums(weights: Mapping[str, Any]) -> dict[str, str]:
    """Return the checksums of the parameters that a saved model leaves out, by name."""
    return {name: value.checksum for name, value in weights.items() if isinstance(value, RebuiltTensor)}


def check_same_base(state: Mapping[str, Any], checksums: Mapping[str, str], folder: Path | None = None) -> None:
    """Raise `ConfigurationError` unless a new model's `state` has the parameters that were left out in `folder`."""
    for name, checksum in checksums.items():
        if not _has_checksum(state.get(name), checksum):
            raise _other_base_error(name, folder)


def _other_base_error(name: str, folder: Path | None) -> ConfigurationError:
    saved = "the saved weights" if folder is None else f"the weights in {str(folder)!r}"
    return ConfigurationError(
        f"{saved} were trained on another base model: the task now builds a different {name!r}.\n"
        "  frozen parameters are not saved; give the task the same files or revision as before"
    )


class FrozenParameters:
    """One worker's shards of the parameters that the task rebuilds.

    Args:
        checksums: The result of `find_rebuilt_parameters`.
        initial: The worker's `model_state_dict()` before it has trained or loaded anything.
    """

    def __init__(self, checksums: Mapping[str, str], initial: Mapping[str, Any]) -> None:
        self._checksums = checksums
        self._initial: dict[str, str] = {}  # of this worker's shards
        for name, checksum in checksums.items():
            if name not in initial:  # it is on another pipeline stage
                continue
            shard = local_tensor(initial[name])
            shard_checksum = tensor_checksum(shard)
            # A whole parameter differs if the strategy has converted it, or if this machine has other files.
            if shard.shape != initial[name].shape or shard_checksum == checksum:
                self._initial[name] = shard_checksum

    def find_changed(self, weights: Mapping[str, Any]) -> list[str]:
        """Return the names of those among this worker's `weights` that are no longer what the task builds."""
        changed = []
        for name in self._checksums:
            if name in weights and tensor_checksum(local_tensor(weights[name])) != self._initial.get(name):
                changed.append(name)
        return changed

    def leave_out(self, weights: Mapping[str, Any], changed: Collection[str]) -> dict[str, Any]:
        """Return `weights` with placeholders, except for the parameters that have `changed` on any worker."""
        result = dict(weights)
        for name, checksum in self._checksums.items():
            if name in weights and name not in changed:
                result[name] = RebuiltTensor(checksum)
        return result

    def fill_in(self, weights: Mapping[str, Any], initial: Mapping[str, Any], folder: Path) -> dict[str, Any]:
        """Return the `weights` that were saved in `folder` with the `initial` tensors in place of placeholders."""
        result = dict(weights)
        for name, checksum in omitted_checksums(weights).items():
            if name not in self._initial or self._checksums[name] != checksum:
                raise _other_base_error(name, folder)
            result[name] = initial[name]
        return result
