"""Reassembles the unsplit model from the shards of all ranks, one tensor at a time, and evaluates it that way.

For an evaluation the weights stay sharded, and as few bytes move as possible. A pipeline evaluates in place if it can;
see `pipeline_evaluation.py`. Otherwise each rank runs the unsplit model on its share of the batches. It builds frozen
weights again, as it did at the start. Trained ones are gathered once if they are few, like those of an adapter.

Any other weight is gathered just before an operator needs it, and freed soon after. A gather needs all ranks, but they
may want different weights at different times: one has a batch fewer, or a metric generates text of another length. So
the ranks proceed in rounds. Each names the weight that it needs, or none, and all gather all of those. This works for
any layout, and for any code in the task's metrics.

Unless the ranks are GPUs of one node, two things then save bytes. A gathered weight stays in host memory for the rest
of the evaluation, if there is room. And a linear layer or an embedding whose inputs and outputs are smaller than its
weight runs on the ranks that hold it; see `remote_layers.py`.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple
from functools import partial
from types import MethodType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.resource_limits import available_memory_bytes
from geartrain.common.torch_compat import all_gather_single
from geartrain.common.units import format_size, format_time
from geartrain.core.context import Context
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import (
    BatchMetrics,
    Task,
    average_batch_metrics,
    eval_batch_size,
    evaluate_batches,
    evaluates_by_batches,
    num_eval_samples,
)
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.large_model import should_load_lazily
from geartrain.core.task.lazy_storage import (
    MIN_PAGED_BYTES,
    ParameterReplacer,
    WeightLoader,
    lazily_loaded_parameters,
)
from geartrain.core.worker import Worker
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups
from geartrain.strategies.model_parallel.execution.model_analysis import ModelAnalysis, build_meta_model
from geartrain.strategies.model_parallel.execution.pipeline_evaluation import (
    PipelineRanks,
    evaluate_own_chunks,
    measure_activations,
    only_parameters,
)
from geartrain.strategies.model_parallel.execution.remote_layers import (
    Operation,
    Piece,
    RemoteCall,
    RemoteLayers,
    WeightRequest,
    can_run_remotely,
    own_piece,
)

logger = logging.getLogger(__name__)

_MIN_IN_PLACE_BYTES = 2**16  # Smaller models are gathered without probing for in-place evaluation.
# When gathers are worth a warning; both chosen.
_MIN_REPORTED_SECONDS = 10.0
_MIN_REPORTED_SHARE = 0.1


def _num_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def gather_full_tensor(tensor: Any, device: torch.device) -> Tensor:
    """Return the unsharded value of a parameter. All ranks of its mesh must call this."""
    value = local_tensor(tensor).to(device)
    placements = list(getattr(tensor, "placements", []))
    for mesh_dim, placement in enumerate(placements):
        group = tensor.device_mesh.get_group(mesh_dim)
        dim = placement.dim
        # FSDP, the first mesh dimension, shards what tensor parallelism left. Only its shards can be uneven.
        is_nested = mesh_dim + 1 < len(placements) and placements[-1].dim == dim
        length = tensor.shape[dim]
        if is_nested:
            length //= tensor.device_mesh.size(1)
        # An all-gather concatenates along dim 0, and needs equal sizes on all ranks.
        shard = value.movedim(dim, 0)
        padded = shard.new_zeros(math.ceil(length / group.size()), *shard.shape[1:])
        padded[: len(shard)] = shard
        gathered = padded.new_empty(len(padded) * group.size(), *padded.shape[1:])
        all_gather_single(gathered, padded, group=group)
        value = gathered[:length].movedim(0, dim)
    return value.contiguous()


def gather_from_mesh(analysis: ModelAnalysis, mesh: MeshProcessGroups, name: str, tensor: Tensor) -> Tensor:
    """Return the unsharded value of a parameter or buffer of any stage. All ranks of the mesh must call this."""
    device = mesh.ctx.device
    owner = analysis.stages_holding_tensor(name)[0]
    if owner == mesh.stage:
        full = gather_full_tensor(tensor, device)
    else:
        full = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    if mesh.layout.pp > 1:
        dist.broadcast(full, group=mesh.group(("pp",)), group_src=owner)
    return full


class FullModelGatherer:
    """Reassembles the unsharded model from the current shards of all ranks.

    Args:
        list_tensors: Returns this rank's parameters and buffers with their names, in the same order on all ranks.
        gather_tensor: A collective that returns the unsharded value of one of those.
        group: The ranks that hold the same weights between them. All of them must make the same calls.
        holds_tensor: Whether this rank has a part of the named tensor, and not just a placeholder.
        pipeline: Where the chunks are, if the model is split into several.
        worker: Its `notes` get the warning that gathers take long.
        untrained: An unsplit model to use for all evaluations. By default, one is built whenever it is needed.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        list_tensors: Callable[[], Sequence[tuple[str, Tensor]]],
        gather_tensor: Callable[[str, Tensor], Tensor],
        group: dist.ProcessGroup,
        holds_tensor: Callable[[str], bool],
        pipeline: PipelineRanks | None,
        worker: Worker,
        untrained: DeferredInitModel | None = None,
    ) -> None:
        self._ctx = ctx
        self._task = task
        self._list_tensors = list_tensors
        self._gather_tensor = gather_tensor
        self._group = group
        self._holds_tensor = holds_tensor
        self._pipeline = pipeline
        self._worker = worker
        self._untrained = untrained
        self._activation_bytes: int | None = None  # of one sample; negative if the stages cannot evaluate in place
        self._meta_model: nn.Module | None = None
        self._initial_loaders: dict[str, WeightLoader] = {}  # during an evaluation
        self._tensors: list[tuple[str, Tensor]] = []
        self._resident: dict[str, Tensor] = {}  # what is gathered only once, during an evaluation
        # The checksums of this rank's parts of the tensors that training has not changed so far.
        self._unchanged: dict[str, str] = {}
        self._indices: dict[str, int] = {}  # into `_tensors`
        self._remote: RemoteLayers | None = None
        self._spare_bytes = 0  # of host memory, for more `_resident` weights
        self._in_place_bytes: dict[str, int] = {}  # sent for each weight, during an evaluation
        self._gather_seconds = 0.0
        self._has_warned = False
        # Between the GPUs of one node, a gather is faster than a copy from the host.
        self._saves_bytes = group.size() > 1 and (ctx.device.type == "cpu" or len(set(ctx.nodes)) > 1)
        if self._saves_bytes and not ctx.uses_meta_tensors:
            with untimed():
                for name, tensor in list_tensors():
                    if not tensor.requires_grad and tensor.layout is torch.strided:
                        self._unchanged[name] = self._own_checksum(name, tensor)

    @untimed()
    def gather(self) -> nn.Module:
        """Gather all shards and return an unsharded copy of the model on every rank. All ranks must call this."""
        model = self._task.build_model(self._ctx.seed).to(self._ctx.device)
        tensors = dict((*model.named_parameters(), *model.named_buffers()))
        for name, tensor in self._list_tensors():
            tensors[name].detach().copy_(self._gather_tensor(name, tensor))
        return model

    @untimed()
    def evaluate(self, averages: Mapping[str, Tensor], *, serves_rank_zero: bool) -> dict[str, float] | None:
        """Return the task's metrics, or None if the task has its own `evaluate`. All ranks must call this.

        Args:
            averages: Shards to use in place of the model's own, by name.
            serves_rank_zero: Whether rank 0 is in the group. It must enter `model_on_rank_zero` next, and the other
                ranks return only once it has left.
        """
        if self._ctx.uses_meta_tensors:
            return None
        self._tensors = []
        for name, tensor in self._list_tensors():
            if name in averages:
                average = averages[name].to(tensor.dtype)
                tensor = nn.Parameter(average) if isinstance(tensor, nn.Parameter) else average
            self._tensors.append((name, tensor))
        self._indices = {name: index for index, (name, _) in enumerate(self._tensors)}
        self._find_changed_tensors()
        self._prepare_to_save_bytes()
        self._gather_small_tensors()
        metrics = self._evaluate_in_place()
        if metrics is None and self._gathers_once():
            for name, tensor in self._tensors:
                if name not in self._unchanged and name not in self._resident:
                    self._resident[name] = self._timed_gather(name, tensor)
        if metrics is None and evaluates_by_batches(self._task):
            num_batches = math.ceil((num_eval_samples(self._task) or 1) / eval_batch_size(self._task))
            with (
                self._model_on_demand(math.ceil(num_batches / self._group.size())) as model,
                isolated_evaluation(model),
            ):
                own_batches = evaluate_batches(self._task, model, self._group.rank(), self._group.size())
            metrics = average_batch_metrics(self._gather_batch_metrics(own_batches))
        if self._ctx.rank != 0:
            self._release()
            if serves_rank_zero:
                self._serve_until_all_are_done()
        return metrics

    @contextmanager
    def model_on_rank_zero(self) -> Iterator[nn.Module]:
        """Yield an unsharded model whose weights are gathered as it uses them. Call after `evaluate`."""
        with self._model_on_demand() as model:
            yield model
        self._release()

    def _prepare_to_save_bytes(self) -> None:
        if not self._saves_bytes:
            return
        ctx = self._ctx
        neighbors = ctx.num_workers if ctx.control_plane.has_virtual_clock else ctx.nodes.count(ctx.nodes[ctx.rank])
        self._spare_bytes = (available_memory_bytes() or 0) // 2 // neighbors
        if self._remote is None and not self._gathers_once():
            pieces = []
            for name, tensor in self._tensors:
                pieces.append(own_piece(tensor) if tensor.dim() == 2 and self._holds_tensor(name) else Piece())
            nodes = [ctx.nodes[rank] for rank in dist.get_process_group_ranks(self._group)]
            self._remote = RemoteLayers(pieces, self._group, nodes, ctx.device)

    def _release(self) -> None:
        self._resident = {}
        self._in_place_bytes = {}
        self._initial_loaders = {}  # they may keep a whole pretrained model in memory

    def _own_checksum(self, name: str, tensor: Tensor) -> str:
        shard = local_tensor(tensor)
        if not self._holds_tensor(name):
            return ""
        return tensor_checksum(shard)

    def _find_changed_tensors(self) -> None:
        """Remove from `_unchanged` what has changed on any rank, as `after_step` or a checkpoint may have done."""
        if not self._unchanged:
            return
        changed = []
        for name, tensor in self._tensors:
            if name in self._unchanged and self._own_checksum(name, tensor) != self._unchanged[name]:
                changed.append(name)
        for names in self._all_gather_json(changed):
            for name in names:
                self._unchanged.pop(name, None)

    def _changed_bytes(self) -> int:
        return sum(_num_bytes(tensor) for name, tensor in self._tensors if name not in self._unchanged)

    def _gathers_once(self) -> bool:
        """Return whether the trained weights take no more memory than one rank's share of the model."""
        size = self._group.size()
        return size > 1 and self._changed_bytes() * size <= sum(_num_bytes(tensor) for _, tensor in self._tensors)

    def _evaluate_in_place(self) -> dict[str, float] | None:
        """Return the metrics from the stages of the pipeline, or None if that is impossible or would send more."""
        pipeline = self._pipeline
        device = self._ctx.device
        if pipeline is None or not evaluates_by_batches(self._task) or self._changed_bytes() < _MIN_IN_PLACE_BYTES:
            return None
        model = self._unsplit_model()
        dtypes = {name: parameter.dtype for name, parameter in model.named_parameters()}
        own = {}
        is_whole = True
        for name, tensor in self._tensors:
            if name in dtypes and self._holds_tensor(name):
                own[name] = local_tensor(tensor).detach()
                found = (own[name].shape, own[name].dtype, own[name].device.type)
                is_whole = is_whole and found == (tensor.shape, dtypes[name], device.type)
        if self._activation_bytes is None:
            self._activation_bytes = -1
            if all(self._all_gather_json(is_whole)):
                self._activation_bytes = self._all_gather_json(self._try_in_place(pipeline, own))[0]
        activation_bytes = self._activation_bytes * (num_eval_samples(self._task) or 0)
        gathering_sends_less = self._gathers_once() and activation_bytes > self._changed_bytes()
        # After a gather, each rank would load all frozen weights of a large model again for every batch.
        if self._activation_bytes < 0 or (gathering_sends_less and not should_load_lazily(self._task, model)):
            return None

        with only_parameters(model, own, device), isolated_evaluation(model):
            own_results = evaluate_own_chunks(self._task, model, pipeline, self._group, device)
        results = dict(result for by_rank in self._all_gather_json(own_results) for result in by_rank)
        if None in results.values():
            self._activation_bytes = -1
            return None
        metrics = average_batch_metrics([results[index] for index in sorted(results)])
        # A placeholder may have reached a metric in a batch that is unlike those of the probe.
        return metrics if all(map(math.isfinite, metrics.values())) else None

    def _try_in_place(self, pipeline: PipelineRanks, own: Mapping[str, Tensor]) -> int:
        """On the first rank, return the bytes of a sample's activations. Negative if the stages cannot evaluate."""
        if self._group.rank() != 0:
            return -1
        ctx = self._ctx
        deferred = self._untrained or build_meta_model(self._task, ctx.seed, ctx.device)
        model = deferred.model
        with lazily_loaded_parameters(model, deferred.loaders, ctx.device), isolated_evaluation(model):
            parameters = ParameterReplacer(model)
            for name, value in own.items():
                if name in self._unchanged:  # so that the stage does not hold it twice
                    parameters[name] = value
            num_bytes = measure_activations(self._task, model, pipeline.partition, ctx.device)
        return -1 if num_bytes is None else num_bytes

    def _gather_small_tensors(self) -> None:
        for name, tensor in self._tensors:
            if name in self._unchanged:
                continue
            if not isinstance(tensor, nn.Parameter):
                # Ranks may differ in their buffers, such as those of batch norm. The saved model has rank 0's.
                buffer = self._gather_tensor(name, tensor).clone()
                if self._group.size() > 1:
                    dist.broadcast(buffer, group=self._group, group_src=0)
                self._resident[name] = buffer
            elif _num_bytes(tensor) < MIN_PAGED_BYTES:
                self._resident[name] = self._gather_tensor(name, tensor)

    def _unsplit_model(self) -> nn.Module:
        """Return the model with meta parameters, and with the current buffers."""
        if self._meta_model is None:
            deferred = self._untrained or build_meta_model(self._task, self._ctx.seed, self._ctx.device)
            self._meta_model = deferred.model
            self._initial_loaders = {name: load for name, load in deferred.loaders.items() if name in self._unchanged}
        for name, buffer in self._meta_model.named_buffers():
            if name in self._resident:
                buffer.copy_(self._resident[name])
        return self._meta_model

    @contextmanager
    def _model_on_demand(self, num_batches: int = 1) -> Iterator[nn.Module]:
        """Yield the unsplit model, on which this rank expects to run `num_batches` batches."""
        ctx = self._ctx
        has_frozen = any(name in self._unchanged and isinstance(tensor, nn.Parameter) for name, tensor in self._tensors)
        if has_frozen and not self._initial_loaders:
            self._meta_model = None
        model = self._unsplit_model()
        loaders: dict[str, WeightLoader] = {name: partial(self._load, index) for name, index in self._indices.items()}
        layers = set() if self._remote is None else set(filter(can_run_remotely, model.modules()))
        with ExitStack() as stack:
            lazy_parameters = lazily_loaded_parameters(model, loaders, ctx.device, cache=False, may_not_load=layers)
            name_if_absent = stack.enter_context(lazy_parameters)

            # A function and not a method of this object, which would be copied along with the model.
            def forward(layer: Any, *args: Any, **kwargs: Any) -> Any:
                name = name_if_absent(layer.weight) if args else None
                call = None if name is None else self._cheaper_call(name, num_batches, layer, args, kwargs)
                if call is None:
                    return type(layer).forward(layer, *args, **kwargs)
                return call.finish(self._run_round(call.request, call.inputs) or {})

            for layer in layers:
                vars(layer)["forward"] = MethodType(forward, layer)
                stack.callback(vars(layer).pop, "forward")
            yield model
        self._serve_until_all_are_done()

    def _cheaper_call(self, name: str, num_batches: int, layer: nn.Module, args: Any, kwargs: Any) -> RemoteCall | None:
        """Return a call of `layer` on the ranks that hold its weight `name`, if that sends less than a gather."""
        assert self._remote is not None, "only then are layers replaced"
        index = self._indices[name]
        if self._local_loader(index) is not None:
            return None
        call = self._remote.divide(index, layer, *args, **kwargs)
        if call is None:
            return None
        _, weight = self._tensors[index]
        spent = self._in_place_bytes.get(name, 0) + call.num_bytes
        cost = call.num_bytes
        if _num_bytes(weight) <= self._spare_bytes:
            # One gather would serve all calls. If there are more than expected, this at most doubles the bytes.
            cost = max(spent, call.num_bytes * num_batches)
        if cost >= self._missing_bytes(index):
            return None
        self._in_place_bytes[name] = spent
        return call

    def _missing_bytes(self, index: int) -> int:
        name, tensor = self._tensors[index]
        return _num_bytes(tensor) - (_num_bytes(local_tensor(tensor)) if self._holds_tensor(name) else 0)

    def _local_loader(self, index: int) -> WeightLoader | None:
        """Return how this rank gets a whole weight without communication, if it can."""
        name, tensor = self._tensors[index]
        if name in self._resident:
            return lambda: self._resident[name]
        if name in self._unchanged:
            return self._initial_loaders[name]
        if self._missing_bytes(index) == 0:
            return local_tensor(tensor).detach
        return None

    def _load(self, index: int) -> Tensor:
        load = self._local_loader(index)
        if load is not None:
            return load()
        results = self._run_round(WeightRequest(Operation.GATHER, index), {})
        assert results is not None, "this rank has asked"
        (weight,) = results.values()
        if weight.nbytes <= self._spare_bytes:
            self._spare_bytes -= weight.nbytes
            self._resident[self._tensors[index][0]] = weight.cpu()
        return weight

    def _serve_until_all_are_done(self) -> None:
        while self._run_round(WeightRequest(), {}) is not None:
            pass

    def _run_round(self, own: WeightRequest, inputs: Mapping[int, Tensor]) -> dict[int, Tensor] | None:
        """Serve the requests of all ranks. Return the results of this one's by rank, or None if no rank had any."""
        numbers = self._all_gather(torch.tensor(astuple(own), device=self._ctx.device))
        requests = [WeightRequest(*row) for row in numbers.view(self._group.size(), -1).tolist()]
        if all(request.operation == Operation.NOTHING for request in requests):
            return None
        results = {}
        if any(request.runs_in_place for request in requests):
            assert self._remote is not None, "all ranks have created it"
            results = self._remote.serve(requests, inputs, [tensor for _, tensor in self._tensors])
        for index in sorted({request.index for request in requests if request.operation == Operation.GATHER}):
            weight = self._timed_gather(*self._tensors[index])
            if own == WeightRequest(Operation.GATHER, index):
                results = {self._group.rank(): weight}
        return results

    def _timed_gather(self, name: str, tensor: Tensor) -> Tensor:
        """Gather a weight, and on rank 0 warn once this has taken much of the run's time."""
        ctx = self._ctx
        if ctx.rank != 0 or self._has_warned:
            return self._gather_tensor(name, tensor)
        begin = ctx.control_plane.loop_time(ctx.clock.now, "gather")
        weight = self._gather_tensor(name, tensor)
        end = ctx.control_plane.loop_time(ctx.clock.now, "gather")
        self._gather_seconds += end - begin
        if self._gather_seconds > max(_MIN_REPORTED_SECONDS, _MIN_REPORTED_SHARE * end):
            self._warn()
        return weight

    def _warn(self) -> None:
        run_seconds = self._ctx.clock.now()  # not `loop_time`: a replay on another network must not repeat this note
        advice = "evaluate less often"
        if self._pipeline is not None:
            advice += ". Unsharded stages send only activations, if the metrics run the model once on each batch"
        note = (
            f"each evaluation gathers up to {format_size(self._changed_bytes())} of trained weights, which took "
            f"{format_time(self._gather_seconds)} of the run's first {format_time(run_seconds)}; {advice}"
        )
        logger.warning("%s", note)  # now, since the user is waiting
        self._worker.notes += (note,)
        self._has_warned = True

    def _gather_batch_metrics(self, own_batches: Sequence[BatchMetrics]) -> list[BatchMetrics]:
        """Return the metrics of all ranks in the order of the batches, so that they sum up as in one process."""
        by_rank = self._all_gather_json(own_batches)
        num_batches = sum(len(batches) for batches in by_rank)
        return [by_rank[index % len(by_rank)][index // len(by_rank)] for index in range(num_batches)]

    def _all_gather_json(self, value: Any) -> list[Any]:
        device = self._ctx.device
        text = json.dumps(value).encode()
        length = max(self._all_gather(torch.tensor([len(text)], device=device)).tolist())
        gathered = self._all_gather(torch.tensor(list(text.ljust(length)), dtype=torch.uint8, device=device))
        return [json.loads(bytes(row)) for row in gathered.view(-1, length).tolist()]

    def _all_gather(self, tensor: Tensor) -> Tensor:
        if self._group.size() == 1:
            return tensor
        gathered = tensor.new_empty(len(tensor) * self._group.size())
        all_gather_single(gathered, tensor, group=self._group)
        return gathered
