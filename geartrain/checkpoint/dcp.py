"""The model and optimizer of all workers as one PyTorch distributed checkpoint (DCP).

The files are those of `dcp.save({"model": ..., "optimizer": ...})` and are written by PyTorch's planner and writer. The
workers coordinate through the checkpoint folder instead of collectives, so saving adds no traffic to a run and works
after a worker was lost. That is also why `dcp.async_save`, which needs a process group, is not used.

Each shard is written by the lowest rank that has it. Other ranks compare digests, and keep a
copy in their own state only if theirs differs, as under local SGD.

DCP pickles values that are not tensors. They are written for PyTorch's tools and never read here: `structure/` holds
the same values as JSON.
"""

from __future__ import annotations

import tempfile
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.distributed.checkpoint.default_planner import (
    DefaultLoadPlanner,
    DefaultSavePlanner,
    create_default_global_save_plan,
    create_default_local_save_plan,
)
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import SavePlan, WriteItem
from torch.distributed.checkpoint.storage import WriteResult
from torch.distributed.tensor import DTensor

from geartrain.checkpoint.dcp_metadata import DCP_METADATA_FILE, check_checkpoint_complete, read_dcp_metadata
from geartrain.checkpoint.dcp_storage import FolderWriter, read_shards
from geartrain.checkpoint.files import STAGING_DIR, folder_checksums, rank_folder
from geartrain.checkpoint.serialization import (
    STATE_FILE,
    TENSOR_FILE,
    RebuiltTensor,
    SharedTensor,
    copy_to_host,
    read_state,
    report_invalid_state,
    write_state,
)
from geartrain.checkpoint.staging import stage_state
from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.input_files import file_checksum
from geartrain.common.output_files import wrap_write_errors
from geartrain.common.storage import is_remote, remove_tree
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.optim.hyperparameters import CONFIGURATION_KEY
from geartrain.core.sync.gatherings import Gathering
from geartrain.core.task.resident_memory import release_mapped_pages

_STATE_DICT_STRUCTURE_DIR = "structure"
_READ_GROUP_BYTES = 2**26  # each group parses the metadata again; chosen
_WEIGHT_ENTRIES = ("model", "ema")  # the second is a moving average, or what the optimizer's eval() gives


def _model_and_optimizer_entries(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the model and, if it is keyed by parameter name, the optimizer of a worker's state."""
    entries = {key: state[key] for key in _WEIGHT_ENTRIES if isinstance(state.get(key), Mapping)}
    optimizer = state.get("optimizer")
    if isinstance(optimizer, Mapping) and _is_keyed_by_name(optimizer.get("param_groups")):
        entries["optimizer"] = {"state": optimizer["state"], "param_groups": optimizer["param_groups"]}
    return entries


def _is_keyed_by_name(param_groups: Sequence[Mapping[str, Any]] | None) -> bool:
    if not param_groups:
        return False
    for group in param_groups:
        if not all(isinstance(name, str) for name in group["params"]):
            return False
    return True


def _map_tensors(
    state: Mapping[str, Any], convert: Callable[[str, str, Any], Any], *, include_sparse: bool = False
) -> dict[str, Any]:
    """Replace each model and optimizer tensor by `convert(DCP key, parameter name, tensor)`, or drop it for None.

    DCP cannot store sparse tensors, so by default they stay in the state, like values that are not tensors.
    """

    def convert_all(prefix: str, values: Mapping[str, Any], name: str | None = None) -> dict[str, Any]:
        converted = dict(values)
        for key, value in values.items():
            is_included = isinstance(value, Tensor) and (include_sparse or not value.is_sparse)
            if is_included or isinstance(value, SharedTensor):
                converted[key] = convert(f"{prefix}.{key}", name or key, value)
                if converted[key] is None:
                    del converted[key]
        return converted

    result = dict(state)
    entries = _model_and_optimizer_entries(state)
    for entry in _WEIGHT_ENTRIES:
        if entry in entries:
            result[entry] = convert_all(entry, entries[entry])
    if "optimizer" in entries:
        converted = {}
        for name, values in entries["optimizer"]["state"].items():
            converted[name] = convert_all(f"optimizer.state.{name}", values, name)
        result["optimizer"] = {**state["optimizer"], "state": converted}
    return result


def _local_shard(tensor: Tensor) -> Tensor:
    if isinstance(tensor, DTensor):
        tensor = tensor.to_local()
    return tensor.detach()


def shard_offsets(tensor: Tensor) -> tuple[int, ...] | None:
    """Return where this worker's part of `tensor` begins, or None if it has no elements."""
    if not _local_shard(tensor).numel():
        return None
    if not isinstance(tensor, DTensor):
        return (0,) * tensor.dim()
    (item,) = create_default_local_save_plan({"tensor": tensor}, is_coordinator=True).items
    return tuple(item.index.offset or ())


def _num_shards(tensor: Tensor) -> int:
    if not isinstance(tensor, DTensor):
        return 1
    count = 1
    for dim, placement in enumerate(tensor.placements):
        if placement.is_shard():
            count *= tensor.device_mesh.size(dim)
    return count


def _data_file_name(index: int) -> str:
    return f"__{index}_0.distcp"  # as PyTorch's writer names the file of the plan at this position


def list_dcp_files(folder: Path, num_workers: int) -> list[Path]:
    """Return all files that `num_workers` workers may write for a distributed checkpoint, apart from staged ones."""
    names = [_data_file_name(index) for index in range(num_workers + 1)]
    names += [DCP_METADATA_FILE, f"{DCP_METADATA_FILE}.tmp"]
    names += [f"{_STATE_DICT_STRUCTURE_DIR}/{name}" for name in (STATE_FILE, TENSOR_FILE)]
    return [folder / name for name in names]


class _ShardPlanner(DefaultSavePlanner):
    """Gives the writer plain tensors, for write items that may describe them as shards of DTensors."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._tensors = tensors
        self._source: Tensor | None = None
        self._copy: Tensor | None = None

    def resolve_data(self, write_item: WriteItem) -> Tensor:
        self.release_last_tensor()
        self._source = self._tensors[write_item.index.fqn]
        if self._source.is_cpu and self._source.untyped_storage().nbytes() == self._source.nbytes:
            return self._source
        self._copy = copy_to_host(self._source)
        return self._copy

    def release_last_tensor(self) -> None:
        """Free its host memory. The writer asks for one tensor at a time, but keeps all of them until its file ends."""
        if self._copy is not None:
            self._copy.untyped_storage().resize_(0)
        elif self._source is not None:
            release_mapped_pages(self._source)
        self._source = None
        self._copy = None


class _ListedShards:
    """Finds the lowest rank that has listed a shard. It reads each worker's list once, and only if it has to."""

    def __init__(self, folder: Path, workers: Sequence[int]) -> None:
        self._staging = folder / STAGING_DIR
        self._unread = deque(workers)
        self._first: dict[tuple[str, tuple[int, ...]], tuple[int, str]] = {}  # rank and digest, by key and offsets

    def digest_below(self, rank: int, key: str, offsets: tuple[int, ...]) -> str | None:
        """Return the digest of a shard on the lowest rank that has it, or None if that is not below `rank`."""
        while (key, offsets) not in self._first and self._unread and self._unread[0] < rank:
            other = self._unread[0]
            listed = _read_from_staging_folder(read_state, rank_folder(self._staging, other))["shards"]
            for other_key, (other_offsets, digest) in listed.items():
                self._first.setdefault((other_key, other_offsets), (other, digest))
            self._unread.popleft()
        holder, digest = self._first.get((key, offsets), (rank, ""))
        return digest if holder < rank else None


_listed_shards: WeakKeyDictionary[Gathering, _ListedShards] = WeakKeyDictionary()


class DistributedCheckpointWriter:
    """One worker's part in writing a distributed checkpoint.

    All workers call `publish_shard_metadata` and `write`, then one calls `merge`, with a barrier after each of the
    first two calls.

    Args:
        folder: The checkpoint folder, which all workers can access.
        state: This worker's `Worker.state_dict()`.

    Attributes:
        checksums: The SHA-256 of each file that this worker has written, by its path within `folder`.
    """

    def __init__(self, folder: Path, rank: int, num_workers: int, state: Mapping[str, Any]) -> None:
        self._folder = folder
        self._rank = rank
        self._num_workers = num_workers
        self.checksums: dict[str, str] = {}
        # These are by DCP key.
        self._tensors: dict[str, Tensor] = {}
        self._items: dict[str, WriteItem] = {}
        self._paths: dict[str, tuple[str, ...]] = {}
        self._replicated: set[str] = set()
        self._shards: dict[str, tuple[tuple[int, ...], str]] = {}  # offsets and digest
        self._state = _map_tensors(state, self._take_shard)

    def stage(self, folder: Path | None) -> bool:
        """Copy the state with `stage_state`. If that succeeds, training may continue while another thread writes."""
        copies = stage_state((self._state, self._tensors), folder)
        if copies is not None:
            self._state, self._tensors = copies
        return copies is not None

    def _take_shard(self, key: str, name: str, tensor: Tensor) -> SharedTensor:
        local = _local_shard(tensor)
        if local.numel() or not tensor.numel():  # uneven sharding leaves some ranks without elements
            self._tensors[key] = local
            (self._items[key],) = create_default_local_save_plan({key: tensor}, is_coordinator=True).items
            if key.startswith(_WEIGHT_ENTRIES):
                self._paths[key] = (key.partition(".")[0], name)
            else:
                self._paths[key] = ("optimizer", "state", name, key.removeprefix(f"optimizer.state.{name}."))
            if _num_shards(tensor) < self._num_workers:
                self._replicated.add(key)
        return SharedTensor()

    def _staging_folder(self, rank: int) -> Path:
        return rank_folder(self._folder / STAGING_DIR, rank)

    def publish_shard_metadata(self) -> None:
        """List this worker's tensor shards in the checkpoint folder, so that duplicates are saved only once."""
        for key, item in self._items.items():
            digest = ""
            if key in self._replicated:  # otherwise no other worker has a replica to compare with
                digest = tensor_checksum(self._tensors[key])
                release_mapped_pages(self._tensors[key])
            self._shards[key] = (tuple(item.index.offset or ()), digest)
        structure = _model_and_optimizer_entries(self._state)
        write_state(self._staging_folder(self._rank), {"shards": self._shards, "structure": structure})

    def write(self, workers: Sequence[int], listing: Gathering | None = None) -> dict[str, Any]:
        """Write this worker's model and optimizer shards, skipping those that a lower rank also holds.

        `workers` must be sorted. Returns the worker's state with `SharedTensor` placeholders for these tensors.

        Args:
            listing: The barrier after `publish_shard_metadata`. Simulated workers share it, and so read the lists once.
        """
        stored_digests: dict[str, str] = {}  # of this worker's shards that a lower rank writes
        listed = _ListedShards(self._folder, workers)
        if listing is not None:
            listed = _listed_shards.setdefault(listing, listed)
        for key, tensor in self._tensors.items():
            if key in self._replicated or not tensor.numel():
                digest = listed.digest_below(self._rank, key, self._shards[key][0])
                if digest is not None:
                    stored_digests[key] = digest

        items = [item for key, item in self._items.items() if key not in stored_digests]
        planner = _ShardPlanner(self._tensors)
        self._write_items(self._rank, items, planner, self._paths)
        planner.release_last_tensor()

        def make_placeholder(key: str, name: str, placeholder: SharedTensor) -> SharedTensor:
            has_diverged = key in stored_digests and stored_digests[key] != self._shards[key][1]
            if has_diverged:
                return SharedTensor(local=self._tensors[key])
            return placeholder

        return _map_tensors(self._state, make_placeholder)

    def _write_items(
        self, file_index: int, items: list[WriteItem], planner: DefaultSavePlanner, paths: Mapping[str, Any]
    ) -> None:
        """Write `items` to one data file, and stage the metadata that describes only them."""
        writer = FolderWriter(self._folder)
        (plan,), metadata = create_default_global_save_plan([SavePlan(items)])
        metadata = replace(metadata, planner_data={key: paths[key] for key in metadata.state_dict_metadata})
        with wrap_write_errors(self._folder / _data_file_name(file_index)):
            results: list[WriteResult] = []
            try:
                if items:
                    plan = writer.prepare_global_plan([plan] * (file_index + 1))[file_index]
                    results = writer.write_data(plan, planner).wait()
            except RuntimeError as error:  # `torch.save` reports a full disk as a RuntimeError
                if isinstance(error.__context__, OSError):
                    raise error.__context__ from None
                raise
            FolderWriter(self._staging_folder(file_index)).finish(metadata, [results])
        self.checksums.update(writer.checksums)

    def remove_data_file(self) -> None:
        """Delete this worker's shards, after a failure."""
        (self._folder / _data_file_name(self._rank)).unlink(missing_ok=True)

    def merge(self, workers: Sequence[int]) -> None:
        """Combine the parts of all workers into one checkpoint."""
        parts = [self._staging_folder(rank) for rank in workers]
        structures = [_read_from_staging_folder(read_state, part)["structure"] for part in parts]
        structure = _merge_state_dict_structures(structures)
        write_state(self._folder / _STATE_DICT_STRUCTURE_DIR, structure)

        # The values that are not tensors go into one more file, numbered after those of the workers.
        values = _map_tensors(structure, lambda *_: None, include_sparse=True)
        if "optimizer" in values:  # PyTorch's tools get the groups as its own optimizers save them
            groups = [dict(group) for group in values["optimizer"]["param_groups"]]
            for group in groups:
                group.pop(CONFIGURATION_KEY, None)
            values["optimizer"]["param_groups"] = groups
        values["model"] = {
            name: value for name, value in values["model"].items() if not isinstance(value, RebuiltTensor)
        }
        planner = DefaultSavePlanner(flatten_sharded_tensors=False)
        planner.set_up_planner(values, is_coordinator=True)
        self._write_items(max(workers) + 1, planner.create_local_plan().items, planner, planner.mappings)
        parts.append(self._staging_folder(max(workers) + 1))

        metadata = _merge_metadata([_read_from_staging_folder(read_dcp_metadata, part) for part in parts])
        with wrap_write_errors(self._folder):
            try:
                check_checkpoint_complete(metadata, self._folder)
            except ValueError as error:
                raise OSError(str(error)) from error
            results = [WriteResult(index, info.length, info) for index, info in metadata.storage_data.items()]
            FolderWriter(self._folder).finish(metadata, [results])
            remove_tree(self._folder / STAGING_DIR)
        self.checksums[DCP_METADATA_FILE] = file_checksum(self._folder / DCP_METADATA_FILE)
        self.checksums.update(folder_checksums(self._folder / _STATE_DICT_STRUCTURE_DIR, self._folder))


def _read_from_staging_folder(read: Callable[[Path], Any], folder: Path) -> Any:
    """Read a worker's part of a checkpoint being saved. A failure is an `OutputError`, not a configuration error."""
    try:
        return read(folder)
    except ConfigurationError as error:
        reason = str(error).splitlines()[0]
        raise OutputError(f"{reason}\n  do not move, change or delete the output folder during a run") from error


def _merge_metadata(parts: Sequence[Metadata]) -> Metadata:
    merged = Metadata({}, planner_data={}, storage_data={})
    for part in parts:
        merged.planner_data.update(part.planner_data)
        merged.storage_data.update(part.storage_data)
        for key, entry in part.state_dict_metadata.items():
            known = merged.state_dict_metadata.get(key)
            if isinstance(known, TensorStorageMetadata) and isinstance(entry, TensorStorageMetadata):
                known.chunks += entry.chunks
            else:
                merged.state_dict_metadata[key] = entry
    return merged


def merge_partial_weights(parts: Sequence[Path], target: Path) -> None:
    """Combine the weights of checkpoints with different layers, by moving their data files into the folder `target`.

    No tensor is loaded. One that several parts have, such as a tied embedding, is taken from the first.
    """
    merged = Metadata({}, planner_data={}, storage_data={})
    results = []
    structures = []
    for number, part in enumerate(parts):
        metadata = read_dcp_metadata(part)
        keys = set()
        for key, entry in metadata.state_dict_metadata.items():
            if key.startswith(_WEIGHT_ENTRIES) and key not in merged.state_dict_metadata:
                keys.add(key)
                merged.state_dict_metadata[key] = entry
                merged.planner_data[key] = metadata.planner_data[key]
        for index, location in metadata.storage_data.items():
            if index.fqn not in keys:
                continue
            name = f"part{number}{location.relative_path}"
            if not (target / name).exists():
                (part / location.relative_path).rename(target / name)
            results.append(WriteResult(index, location.length, replace(location, relative_path=name)))
        structure = read_state_dict_structure(part)
        structure.pop("optimizer", None)
        structures.append(structure)
    write_state(target / _STATE_DICT_STRUCTURE_DIR, _merge_state_dict_structures(structures))
    FolderWriter(target).finish(merged, [results])


def _merge_state_dict_structures(parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the union of the workers' model and optimizer entries. The lowest rank's value takes precedence."""
    merged: dict[str, Any] = {"model": {}}
    state: dict[str, Any] = {}
    groups: list[dict[str, Any]] = []
    for part in parts:
        for entry in _WEIGHT_ENTRIES:
            for name, value in part.get(entry, {}).items():
                merged.setdefault(entry, {}).setdefault(name, value)
        if "optimizer" in part:
            for name, values in part["optimizer"]["state"].items():
                state.setdefault(name, values)
            _merge_param_groups(groups, part["optimizer"]["param_groups"])
    if groups:
        merged["optimizer"] = {"state": state, "param_groups": groups}
    return merged


def _merge_param_groups(merged: list[dict[str, Any]], groups: Sequence[dict[str, Any]]) -> None:
    """Merge one pipeline stage's parameter `groups` into `merged`, joining those with equal hyperparameters."""

    def hyperparameters(group: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in group.items() if key not in ("params", "param_names")}

    earlier = list(merged)
    known = set()
    for group in earlier:
        known.update(group["params"])
    for index, group in enumerate(groups):
        names = [name for name in group["params"] if name not in known]
        # Several groups may have equal hyperparameters, so try the one at the same position first.
        candidates = earlier[index:] + earlier[:index]
        matches = [other for other in candidates if hyperparameters(other) == hyperparameters(group)]
        if matches:
            matches[0]["params"] += names
        elif names or not earlier:
            merged.append({**hyperparameters(group), "params": names})


def read_state_dict_structure(folder: Path) -> dict[str, Any]:
    """Read a checkpoint's model and optimizer state dicts without loading tensors, which appear as placeholders."""
    return read_state(folder / _STATE_DICT_STRUCTURE_DIR)


def select_checkpoint_entries(folder: Path, state: Mapping[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the model and optimizer entries of a saved `state` by the checkpoint's for the names in `template`.

    This lets a worker resume under a different parallel layout, in which it holds other parameters.
    """
    structure = read_state_dict_structure(folder)
    optimizer = structure["optimizer"]
    groups = []
    for group in optimizer["param_groups"]:
        names = [name for name in group["params"] if name in template]
        groups.append({**group, "params": names})
    by_name = {name: values for name, values in optimizer["state"].items() if name in template}
    return {
        **state,
        "model": {name: structure["model"][name] for name in template},
        "ema": {name: value for name, value in structure.get("ema", {}).items() if name in template},
        "optimizer": {**state["optimizer"], "state": by_name, "param_groups": groups},
    }


def load_placeholder_tensors(folder: Path, state: Mapping[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    """Return a worker's saved state with its placeholders replaced by tensors from the checkpoint in `folder`.

    Args:
        template: The worker's `model_state_dict()`. Where it has a DTensor, only this rank's shard of the parameter and
            of optimizer state of the same shape is read. Other tensors are read in full, onto the CPU.

    Raises:
        ConfigurationError: If the checkpoint is invalid.
    """
    metadata = read_dcp_metadata(folder)
    targets: dict[str, Any] = {}

    def allocate(key: str, name: str, saved: SharedTensor) -> Tensor:
        entry = metadata.state_dict_metadata[key]
        like = template.get(name)
        if not isinstance(entry, TensorStorageMetadata):
            raise ValueError(f"{key} is not a tensor")
        dtype = entry.properties.dtype
        tensor = saved.local
        if isinstance(like, DTensor) and like.shape == entry.size:
            tensor = torch.zeros_like(like, dtype=dtype)
            if saved.local is not None:
                _local_shard(tensor).copy_(saved.local)
        elif tensor is None:
            tensor = torch.zeros(entry.size, dtype=dtype, device="cpu")
        if saved.local is None:
            targets[key] = tensor
        return tensor

    with report_invalid_state(folder), torch.no_grad():
        check_checkpoint_complete(metadata, folder)
        loaded = _map_tensors(state, allocate)
        planner = DefaultLoadPlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
        planner.set_up_planner(targets, metadata)
        read_shards(folder, metadata, planner)
    return loaded


def read_model_state(folder: Path) -> dict[str, Any]:
    """Return the unsharded `state_dict` of the model in a checkpoint, or of its moving average, on the CPU."""
    with report_invalid_state(folder):
        structure = read_state_dict_structure(folder)
        placeholders = {entry: structure.get(entry, {}) for entry in _WEIGHT_ENTRIES}
        state = load_placeholder_tensors(folder, placeholders, template={})
        return {**state["model"], **state["ema"]}


def map_model_state(folder: Path) -> dict[str, Any]:
    """Like `read_model_state`, for a model that may not fit in memory. The tensors are mapped from temporary files."""
    with report_invalid_state(folder):
        structure = read_state_dict_structure(folder)
        sizes = {}
        for key, stored in read_dcp_metadata(folder).state_dict_metadata.items():
            if isinstance(stored, TensorStorageMetadata):
                sizes[key] = stored.size.numel() * stored.properties.dtype.itemsize
    state: dict[str, Any] = {}
    for entry in _WEIGHT_ENTRIES:
        values = structure.get(entry, {})
        state.update(values)
        pending = deque(name for name, value in values.items() if isinstance(value, SharedTensor))
        while pending:
            group = {}
            group_bytes = 0
            while pending and group_bytes < _READ_GROUP_BYTES:
                name = pending.popleft()
                group[name] = values[name]
                group_bytes += sizes.get(f"{entry}.{name}", 0)
            state.update(move_to_disk(load_placeholder_tensors(folder, {entry: group}, template={})[entry], folder))
    return state


def move_to_disk(tensors: dict[str, Tensor], folder: Path) -> dict[str, Tensor]:
    """Return copies of contiguous CPU tensors that are mapped from an unlinked file on the disk of `folder`."""
    parent = None if is_remote(folder) else folder.parent  # the default temporary folder may be in memory
    with wrap_write_errors(folder), tempfile.NamedTemporaryFile(prefix=".geartrain-", dir=parent) as file:
        try:
            save_file(tensors, file.name)
        except SafetensorError as error:
            raise OSError(str(error)) from error
        return load_file(file.name)
