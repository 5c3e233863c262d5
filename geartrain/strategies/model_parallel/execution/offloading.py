"""Offloading beyond `CPUOffloadPolicy`: prefetch on one device, optimizer state on disk, and delayed updates.

Source: Ren et al., ZeRO-Offload (2021, arXiv 2101.06840); Rajbhandari et al., ZeRO-Infinity (2021, arXiv 2104.07857).
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import disk_transfer_cost, host_device_copy_cost, host_memory_copy_cost
from geartrain.common.output_files import reserve_file_space
from geartrain.common.torch_compat.modules import hook_fsdp_unshard
from geartrain.core.context import Context
from geartrain.core.gradients.backward import step_optimizer_on_host
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.optim.shardability import is_optimizer_shardable
from geartrain.core.task.optimizer_mode import has_eval_mode
from geartrain.strategies.model_parallel.execution.cpu_offload_stream import CpuOffloadStream
from geartrain.strategies.model_parallel.execution.shard_optimizer import ShardOptimizerStep

_UPDATED_WEIGHTS_KEY = "updated_weights"


class OffloadCopyScheduler:
    """Overlaps the host-device copies of offloaded FSDP units with compute, and times them in a simulation.

    `fully_shard` copies gradients out on a side stream, and parameters in as part of a prefetched all-gather. A unit
    with a single shard has no all-gather, and would be copied on the compute stream only when it is needed.
    """

    def __init__(self, ctx: Context) -> None:
        self._to_device = CpuOffloadStream(ctx, "to device")
        self._to_host = CpuOffloadStream(ctx, "to host")
        self.wait_for_gradients: Callable[[], Any] = lambda: None

    def prefetch_parameters(self, module: nn.Module, *, is_sharded: bool) -> None:
        """Start copying the parameters of the FSDP unit `module` whenever FSDP prefetches it."""
        if is_sharded:  # FSDP makes the copy itself
            hook_fsdp_unshard(module, self._simulate_parameter_copy_time)
        else:
            hook_fsdp_unshard(module, self._to_device.start_copy_to_device)

    def _simulate_parameter_copy_time(self, shards: Sequence[Tensor]) -> Callable[[], None]:
        return self._to_device.start_simulated_op(host_device_copy_cost(sum(shard.nbytes for shard in shards)))

    def simulate_gradient_copy_time(self, parameters: Sequence[Tensor], *, accumulates: bool) -> None:
        """Time the copy of a unit's gradients to the host. It blocks if the host `accumulates` micro-batches."""
        self.wait_for_gradients()
        nbytes = sum(local_tensor(parameter).nbytes for parameter in parameters if parameter.requires_grad)
        self.wait_for_gradients = self._to_host.start_simulated_op(host_device_copy_cost(nbytes))
        if accumulates:
            self.wait_for_gradients()

    def close(self) -> None:
        """Stop the background tasks."""
        self._to_device.close()
        self._to_host.close()


class HostOptimizerStep(ShardOptimizerStep):
    """Steps the optimizer on the CPU.

    Args:
        args: See `ShardOptimizerStep`.
        nvme_path: Folder in which to keep the optimizer state as memory-mapped files, or None for host memory.
    """

    def __init__(self, *args: Any, nvme_path: str | None) -> None:
        super().__init__(*args)
        self._folder = Path(nvme_path).expanduser() if nvme_path else None
        if self._folder:
            if not is_optimizer_shardable(self.optimizer, "partial_steps"):
                raise StrategyError(
                    f"nvme_path updates one parameter at a time, which may change the result of "
                    f"{type(self.optimizer).__name__}.\n  leave out nvme_path, or use an optimizer of torch.optim"
                )
            with _report_disk_errors(self._folder):
                self._folder.mkdir(parents=True, exist_ok=True)

    def _step_optimizer(self) -> None:
        if self._folder is None:
            step_optimizer_on_host(self.optimizer)
            return
        # One parameter at a time, because the first step would otherwise create all state in host memory.
        gradients = {p: p.grad for p in self._named_parameters.values() if p.grad is not None}
        for parameter in gradients:
            parameter.grad = None
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
            step_optimizer_on_host(self.optimizer)
            parameter.grad = None
            _keep_state_on_disk(self.optimizer.state.get(parameter, {}), self._folder)


def _keep_state_on_disk(state: dict[str, Any], folder: Path) -> None:
    """Move one parameter's optimizer state to memory-mapped files, unless it is there already."""
    for key, value in state.items():
        if isinstance(value, Tensor) and value.numel() > 1 and not value.is_sparse:
            if value.is_cpu and not value.untyped_storage().filename:
                state[key] = _copy_to_mmap_file(value, folder)
            add_simulated_op_time(disk_transfer_cost(2 * value.nbytes))  # each step reads it and writes it


@contextmanager
def _report_disk_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StrategyError(
            f"cannot keep the optimizer state in nvme_path={folder}: {error.strerror}.\n"
            "  give a writable folder with enough free space"
        ) from error


@untimed()
def _copy_to_mmap_file(tensor: Tensor, folder: Path) -> Tensor:
    """Return a copy of `tensor` in a memory-mapped file, which is unlinked so that a crash leaves nothing behind."""
    with _report_disk_errors(folder), tempfile.NamedTemporaryFile(dir=folder) as file:
        reserve_file_space(file.fileno(), tensor.nbytes)
        mapped = torch.from_file(file.name, shared=True, size=tensor.numel(), dtype=tensor.dtype)
    return mapped.view(tensor.shape).copy_(tensor)


class DelayedOptimizerStep(HostOptimizerStep):
    """Updates a second copy of the weights during the next step, whose gradients are therefore one step stale."""

    def __init__(self, *args: Any, nvme_path: str | None, ctx: Context) -> None:
        super().__init__(*args, nvme_path=nvme_path)
        if has_eval_mode(self.optimizer):
            raise StrategyError(
                f"delayed_update is still running {type(self.optimizer).__name__} when its eval() would be needed.\n"
                "  leave out delayed_update"
            )
        trained = self.parameters
        state = self.optimizer.state
        shards = {name: shard for name, shard in self._named_parameters.items() if shard.requires_grad}
        self._copies = {shard: nn.Parameter(shard.detach().clone()) for shard in shards.values()}
        for shard, copy in self._copies.items():
            if shard in state:  # some optimizers create their state in the constructor
                state[copy] = state[shard]
        self.replace_parameters({shard: [copy] for shard, copy in self._copies.items()})
        self.parameters = trained  # clipping still acts on the model's gradients, not on those of the copies
        self._named_parameters = {name: self._copies[shard] for name, shard in shards.items()}
        self._stream = CpuOffloadStream(ctx, "optimizer")
        self._wait_for_update: Callable[[], Any] = lambda: None

    def _step_optimizer(self) -> None:
        self.finish()  # the previous step's update
        for shard, copy in self._copies.items():
            copy.grad = shard.grad
        self._wait_for_update = self._stream.start_job(super()._step_optimizer)

    def advance_lr_schedule(self) -> None:
        self._wait_for_update = self._stream.start_job(super().advance_lr_schedule)  # after the running update

    def follow_metric(self, value: float) -> None:
        self._wait_for_update()
        super().follow_metric(value)

    def finish(self) -> None:
        self._wait_for_update()
        self.shards.refresh_views()
        with untimed(), torch.no_grad():
            for shard, copy in self._copies.items():
                shard.copy_(copy)
        add_simulated_op_time(host_memory_copy_cost(sum(shard.nbytes for shard in self._copies)))

    def state_dict(self) -> dict[str, Any]:
        self._wait_for_update()
        state = super().state_dict()
        # The model is one update behind the copies, so resuming needs both.
        for name, copy in self._named_parameters.items():
            state["state"].setdefault(name, {})[_UPDATED_WEIGHTS_KEY] = self._state_to_dtensor(name, copy.detach())
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        by_name = {name: dict(values) for name, values in state["state"].items()}
        for name, copy in self._named_parameters.items():
            # A checkpoint of a run without delayed updates has only the model's weights.
            weights = by_name.get(name, {}).pop(_UPDATED_WEIGHTS_KEY, self._held[name])
            copy.detach().copy_(local_tensor(weights))
        super().load_state_dict({**state, "state": {name: values for name, values in by_name.items() if values}})

    def close(self) -> None:
        self._stream.close()
