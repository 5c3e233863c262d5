"""Collects the trained model from the workers, and saves it as safetensors."""

from __future__ import annotations

import hashlib
import tempfile
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.frozen import check_same_base, omitted_checksums
from geartrain.checkpoint.health import is_running_statistic
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.output_files import (
    check_no_symlinks,
    make_folder,
    publish_folder,
    set_default_permissions,
    wrap_write_errors,
)
from geartrain.common.resource_limits import MAX_SEED
from geartrain.common.storage import exists, is_remote, remove_tree, write_file
from geartrain.common.written_files import ensure_record
from geartrain.core.context import Context
from geartrain.core.control_plane import CHECKPOINT_LOG_NAME
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.core.sync.gatherings import Gathering
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import LazyStateDict, initial_state_dict
from geartrain.core.task.lazy_storage import ParameterReplacer
from geartrain.core.task.resident_memory import release_freed_memory
from geartrain.core.worker import Worker

MODEL_DIR = "model"
WEIGHTS_DIR = "final-weights"
"""Subfolders of a run with its final model as safetensors, and as the distributed checkpoint that the workers wrote."""

BEST_MODEL_DIR = "best-model"
"""Subfolder of a run with the model of its best checkpoint, in the format of `MODEL_DIR`."""

BEST_WEIGHTS_DIR = "best-weights"
"""Subfolder of a run with the weights of its best checkpoint, if they had to be collected from several disks."""

_PARTIAL_FILE = "partial"
_NAN_CHECK_NUMEL = 2**20

TARGET_WEIGHTS_DIR = "target-weights"
"""Subfolder of a run with a distributed checkpoint of the model whose evaluation met the target metric."""


def write_final_weights(
    ctx: Context,
    worker: Worker,
    folder: Path,
    select: Callable[[Mapping[str, Any]], Mapping[str, Any]] = dict,
    disks: Disks = SHARED_DISK,
) -> None:
    """Write the workers' shards of the model to `folder` as a distributed checkpoint. Call on all workers.

    Args:
        select: Returns what to write of this worker's weights.
        disks: Each of them gets the weights of its own workers.
    """
    from geartrain.checkpoint.dcp import DistributedCheckpointWriter  # slow to import

    with untimed():
        release_freed_memory()  # or saving and the final evaluation would add to the heap of the last step
        barrier = disks.open_barrier(ctx, CHECKPOINT_LOG_NAME)
        state = worker.averaged_state_dict()
        for name, _ in worker.model.named_parameters():  # no loss has been computed since the last update
            if name in state and _has_nan(local_tensor(state[name])):
                raise RunError(
                    f"the trained parameter {name!r} contains NaN; lower the learning rate, or check its gradient",
                    rank=ctx.rank,
                )
        for name, value in state.items():
            if is_running_statistic(name) and not local_tensor(value).isfinite().all():
                raise RunError(
                    f"the buffer {name!r} is not finite, so the model fails in eval mode; check that layer's inputs",
                    rank=ctx.rank,
                )
        weights = select(state)
        writers = barrier.gather("model parts named", 0, _name_part(weights, ctx.rank)).representatives
        writer = None
        if ctx.rank in writers:
            writer = DistributedCheckpointWriter(folder, ctx.rank, ctx.num_workers, {"model": weights})
            writer.publish_shard_metadata()
        listing = _wait_for_writers(barrier, "model shards listed", writers, ctx.rank)
        if writer is not None:
            writer.write(writers, listing)
        _wait_for_writers(barrier, "model saved", writers, ctx.rank)
        if writer is not None and ctx.rank == writers[0]:
            if disks.are_partial:
                mark_weights_partial(folder)
            writer.merge(writers)


def _has_nan(tensor: Tensor) -> bool:
    """Check in chunks, because the mask of a whole embedding would raise the peak memory."""
    if tensor.layout is not torch.strided or tensor.numel() <= _NAN_CHECK_NUMEL:
        return bool(tensor.isnan().any())
    return any(chunk.isnan().any() for chunk in tensor.chunk(tensor.numel() // _NAN_CHECK_NUMEL))


def mark_weights_partial(folder: Path) -> None:
    """Record that other disks have layers which `folder` lacks."""
    with wrap_write_errors(folder):
        write_file(folder / _PARTIAL_FILE, b"")


def has_partial_weights(folder: Path) -> bool:
    """Return whether `write_final_weights` has written only this node's pipeline stages to `folder`."""
    return exists(folder / _PARTIAL_FILE)


def _name_part(weights: Mapping[str, Any], rank: int) -> str:
    """Return a name that is equal on the workers that hold the same part of the model, so that only one writes it."""
    if any(is_dtensor(value) for value in weights.values()):
        return f"the shards of rank {rank}"
    return hashlib.sha256("\n".join(weights).encode()).hexdigest()


def _wait_for_writers(barrier: CheckpointBarrier, phase: str, writers: Sequence[int], rank: int) -> Gathering:
    gathering = barrier.gather(phase, 0)
    if not all(writer in gathering.values for writer in writers):
        raise RunError("a worker was lost while the final model was saved; resume the run", rank=rank)
    return gathering


def write_unsharded_weights(state_dict: Mapping[str, Any], folder: Path) -> None:
    """Replace `folder` by a distributed checkpoint of a whole model. No other rank takes part."""
    from geartrain.checkpoint.dcp import DistributedCheckpointWriter  # slow to import

    with atomic_output_folder(folder) as new_folder:
        writer = DistributedCheckpointWriter(new_folder, rank=0, num_workers=1, state={"model": state_dict})
        writer.publish_shard_metadata()
        writer.write([0])
        writer.merge([0])


def read_final_weights(folder: Path, *, mapped: bool = False) -> dict[str, Any]:
    """Return the unsharded `state_dict` that `write_final_weights` wrote to `folder`.

    Args:
        mapped: Keep the tensors on disk, because the model may not fit in memory.
    """
    from geartrain.checkpoint.dcp import map_model_state, read_model_state  # slow to import

    return map_model_state(folder) if mapped else read_model_state(folder)


def load_final_weights(model: nn.Module, weights: Mapping[str, Any]) -> nn.Module:
    """Load the result of `read_final_weights` into a newly built `model`, and return that in eval mode."""
    omitted = omitted_checksums(weights)
    if omitted:
        initial = model.state_dict()
        check_same_base(initial, omitted)
        weights = {name: initial[name] if name in omitted else value for name, value in weights.items()}
    model.load_state_dict(weights)
    return model.eval()


def assign_mapped_weights(deferred: DeferredInitModel, weights: Mapping[str, Any], folder: Path) -> nn.Module:
    """Like `load_final_weights`, for `weights` that are mapped from `folder`. The result is only for `save_model`.

    The frozen base of a PEFT model stays on the meta device, since only the adapters are saved.
    """
    from geartrain.checkpoint.dcp import move_to_disk  # slow to import

    model = deferred.model
    omitted = omitted_checksums(weights)
    initial = LazyStateDict(deferred)
    missing = set(initial) - set(weights)
    if missing:
        raise ConfigurationError(f"the weights in {str(folder)!r} are incomplete: they have no {min(missing)!r}")
    check_same_base(initial, omitted)
    unsaved = _unsaved_base_parameters(model)
    remaining = {name: value for name, value in weights.items() if name not in omitted}
    parameters = ParameterReplacer(model)
    for name, aliases in parameters.aliases.items():
        parameter = parameters[name]
        if name in remaining and remaining[name].shape == parameter.shape:
            parameters[name] = remaining[name].to(parameter.dtype)
            for alias in aliases:
                remaining.pop(alias, None)
        elif name not in omitted or name not in unsaved:
            parameters[name] = move_to_disk({name: deferred.loaders[name]().contiguous()}, folder)[name]
    model.load_state_dict(remaining, strict=False)  # buffers, extra state, and what a hook has converted
    return model.eval()


def _unsaved_base_parameters(model: Any) -> set[str]:
    """Return the names of the parameters that a PEFT model does not save while they are frozen."""
    if not getattr(model, "peft_config", None) or not hasattr(model, "get_input_embeddings"):
        return set()
    embeddings = set()  # PEFT saves them if they were resized, or have adapters
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        if layer is not None:
            embeddings.update(layer.parameters())
    names = set()
    for name, parameter in model.named_parameters():
        is_adapter = not set(model.peft_config).isdisjoint(name.split("."))
        if parameter.dim() > 1 and parameter not in embeddings and not is_adapter:
            names.add(name)
    return names


def save_model(
    task: Task, model: nn.Module, folder: Path, *, rebuilt: Collection[str] = (), lazy: bool = False
) -> None:
    """Save `model` with its `save_pretrained` method if it has one, and otherwise as `model.safetensors`.

    Args:
        rebuilt: The parameters that are known to be as the task builds them.
        lazy: Whether to load the untrained model, if it is needed, one weight at a time.
    """
    make_folder(folder)
    with wrap_write_errors(folder):
        save_pretrained = getattr(model, "save_pretrained", None)
        try:
            if callable(save_pretrained):
                options = {}
                if task.keeps_vocabulary and hasattr(model, "peft_config"):
                    # PEFT would ask the Hub for the original vocabulary size, and warn on a node that is offline.
                    options["save_embedding_layers"] = False
                save_pretrained(str(folder), **options)
                _add_base_weights(task, model, folder, rebuilt, lazy=lazy)
            elif any(not isinstance(value, Tensor) or value.is_sparse for value in model.state_dict().values()):
                with (folder / "model.pt").open("wb") as file:  # safetensors stores only dense tensors
                    torch.save(model.state_dict(), file)
            else:
                save_file(_untied_state_dict(model), folder / "model.safetensors", metadata={"format": "pt"})
        except SafetensorError as error:
            raise OSError(str(error)) from error
        task.save_assets(folder)


def _add_base_weights(task: Task, model: nn.Module, folder: Path, rebuilt: Collection[str], *, lazy: bool) -> None:
    """Add to a PEFT adapter's file what its base model cannot provide. PEFT omits that, but does load it.

    These are trained weights, such as unfrozen norms, and random ones, such as a pooler that was not pretrained.
    """
    adapter_names = set(getattr(model, "peft_config", ()))
    if not adapter_names:
        return
    untrained = None
    # The `add_adapter` of Transformers does not wrap the model, but saves it under the names of PEFT's wrapper.
    prefix = "" if hasattr(model, "get_base_model") else "base_model.model."
    missing = {}
    for name, value in model.state_dict(keep_vars=True).items():
        is_base = (prefix + name).startswith("base_model.") and adapter_names.isdisjoint(name.split("."))
        if not is_base or not isinstance(value, Tensor) or name in rebuilt:
            continue
        if untrained is None:
            untrained = initial_state_dict(task, MAX_SEED - 1, lazy=lazy)  # with another seed than the run's
        initial = untrained.get(name)
        differs = initial is not None and not torch.equal(value, initial.to(value.device, value.dtype))
        if differs or value.requires_grad or is_running_statistic(name):
            missing[prefix + name] = value.detach().clone(memory_format=torch.contiguous_format)
    if not missing:
        return
    for adapter_name in adapter_names:
        path = folder / adapter_name / "adapter_model.safetensors"
        if not path.exists():  # only PEFT's wrapper uses subfolders, and not for its default adapter
            path = folder / path.name
        saved = {name: value.clone() for name, value in load_file(path).items()}  # they map the file to be replaced
        save_file(missing | saved, path, metadata={"format": "pt"})


def _untied_state_dict(model: nn.Module) -> dict[str, Tensor]:
    """Return the `state_dict` with a copy of tied weights under each name, so that it loads with `strict=True`."""
    tensors = {}
    storages = set()
    for name, value in model.state_dict().items():
        storage = value.untyped_storage().data_ptr()
        if storage in storages:  # safetensors rejects tensors that share memory
            value = value.clone()
        tensors[name] = value.contiguous()
        storages.add(storage)
    return tensors


def export_model(
    task: Task, model: nn.Module, target: Path, *, rebuilt: Collection[str] = (), lazy: bool = False
) -> None:
    """Replace the folder `target`, which may be a URL, by what `save_model` writes."""
    with atomic_output_folder(target) as folder:
        save_model(task, model, folder, rebuilt=rebuilt, lazy=lazy)
        for path in folder.glob("*.safetensors"):
            set_default_permissions(path)


@contextmanager
def atomic_output_folder(target: Path, *, shared: bool = False) -> Iterator[Path]:
    """Yield a new, uniquely named folder, which replaces `target` if the block succeeds.

    Args:
        shared: Other machines write to it too. Otherwise it is a local folder even if `target` is a URL.
    """
    if is_remote(target) and not shared:
        with tempfile.TemporaryDirectory(prefix="geartrain-") as parent:
            folder = Path(parent, target.name)
            folder.mkdir()
            yield folder
            publish_folder(folder, target)
        return
    check_no_symlinks(target)
    for leftover in target.parent.glob(f".{target.name}-{'[0-9a-f]' * 12}"):  # of a killed run
        with suppress(OSError):
            remove_tree(leftover)
    folder = target.absolute().with_name(f".{target.name}-{uuid.uuid4().hex[:12]}")
    make_folder(folder)
    if is_remote(folder):  # it exists only once it has a file
        with wrap_write_errors(folder):
            ensure_record(folder)
    try:
        yield folder
    except BaseException:
        with suppress(Exception):  # the first error says more
            remove_tree(folder)
        raise
    publish_folder(folder, target)
