"""Makes the processes of a launch start from the first one's weights, as DDP does. Only what differs is sent."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from dataclasses import dataclass

import safetensors.torch
import torch
from torch import Tensor, nn

from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin, is_too_large_for_dry_run
from geartrain.core.task.initial_model import initial_model, kept_seed
from geartrain.core.task.large_model import should_load_lazily
from geartrain.core.task.lazy_storage import WeightLoader
from geartrain.core.task.model_cache import cached_deferred_model, cached_meta_model
from geartrain.runtime.launch.launch import LaunchedJob

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _ModelBuilder:
    """A task's `build_model`, which overwrites some tensors in the models of one seed."""

    task: Task
    seed: int
    values: Mapping[str, Tensor]

    def __call__(self, seed: int) -> nn.Module:
        model = self.task.build_model(seed)
        if seed == self.seed:
            with torch.no_grad():
                for name, tensor in _trained_tensors(model).items():
                    if name in self.values:
                        tensor.copy_(self.values[name])
        return model


def with_weights_of_first_node(launch: LaunchedJob, task: Task, seed: int) -> Task:
    """Return a task that builds the same trainable parameters and buffers in all processes. All must call this.

    Frozen parameters stay as they are: checkpoints leave them out, so a node with another base model is an error. So
    does a user's model that is too large to build in every process, whose workers compare their weights themselves.
    """
    if launch.size == 1:
        return task
    own = {}
    with launch.together(), report_user_errors():
        loaders = _trained_tensor_loaders(task, seed)
        for name, load in loaders.items():
            tensor = load()
            own[name] = (f"{tensor.dtype}{list(tensor.shape)}", tensor_checksum(tensor))
    first = launch.on_rank_zero(lambda: own)
    differing = []
    for name, (layout, checksum) in own.items():
        if name in first and first[name][0] == layout and first[name][1] != checksum:
            differing.append(name)
    names_by_rank = launch.all_gather(differing)
    if not any(names_by_rank):
        return task

    # The others keep their values too, in case the model differs each time that it is built.
    all_names = {name for names in names_by_rank for name in names}
    values = {name: loaders[name]().cpu().contiguous() for name in all_names if name in loaders}
    with launch.together(has_deadline=False):
        for rank, names in enumerate(names_by_rank):
            for name in names:
                if launch.rank == 0:
                    launch.send(f"weights for {rank}/{name}", safetensors.torch.save({name: values[name]}))
                elif launch.rank == rank:
                    values |= safetensors.torch.load(launch.receive(f"weights for {rank}/{name}"))
    if launch.rank == 0:
        logger.info("%d tensor(s) of the model differ between the processes; all start from rank 0's", len(all_names))
    agreed = copy.copy(task)
    object.__setattr__(agreed, "build_model", _ModelBuilder(task, seed, values))  # a subclass may be frozen
    return agreed


def _trained_tensor_loaders(task: Task, seed: int) -> dict[str, WeightLoader]:
    meta_model = cached_meta_model(task)
    if is_builtin(task) and should_load_lazily(task, meta_model):
        deferred = cached_deferred_model(task, seed)
        tensors = _trained_tensors(deferred.model)
        return {name: deferred.loaders.get(name, tensor.detach) for name, tensor in tensors.items()}
    if is_too_large_for_dry_run(meta_model) and not (is_builtin(task) and kept_seed() is not None):
        return {}
    return {name: tensor.detach for name, tensor in _trained_tensors(initial_model(task, seed)).items()}


def _trained_tensors(model: nn.Module) -> dict[str, Tensor]:
    tensors: dict[str, Tensor] = {name: value for name, value in model.named_parameters() if value.requires_grad}
    tensors.update(model.named_buffers())
    return {name: tensor for name, tensor in tensors.items() if tensor.layout is torch.strided}
