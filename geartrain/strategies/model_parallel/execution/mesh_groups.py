"""The process groups and device meshes of a `ParallelLayout`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.core.context import Context
from geartrain.core.layout import MeshAxes, ParallelLayout


class MeshProcessGroups:
    """Creates this rank's groups along any set of mesh axes. All ranks must first request them in the same order.

    Attributes:
        stage: This rank's pipeline stage.
    """

    def __init__(self, ctx: Context, layout: ParallelLayout) -> None:
        self.ctx = ctx
        self.layout = layout
        self.stage = layout.index(ctx.rank, ("pp",))
        self._groups: dict[tuple[MeshAxes, str], dist.ProcessGroup] = {}
        self._meshes: dict[tuple[MeshAxes, ...], DeviceMesh] = {}
        self._background: dict[dist.ProcessGroup, BackgroundCollectives] = {}

    def group(self, axes: MeshAxes, purpose: str = "") -> dist.ProcessGroup:
        """Return this rank's process group along the mesh axes `axes`.

        Each `purpose` label gets a separate group, for collectives that ranks may issue in different relative orders.
        """
        if (axes, purpose) not in self._groups:
            rows = self.layout.groups(axes)
            group: dist.ProcessGroup | None
            if not purpose and rows == (tuple(range(self.ctx.num_workers)),):
                group = self.ctx.workers
            else:
                group = self._create_process_groups(rows)
            assert group is not None, "the groups cover all ranks"
            self._groups[axes, purpose] = group
        return self._groups[axes, purpose]

    def run_in_background(self, group: dist.ProcessGroup, function: Callable[[], None]) -> None:
        """Enqueue `function` in a background task that is the only user of the process group `group`."""
        if group not in self._background:
            name = f"group {len(self._background)}"
            self._background[group] = BackgroundCollectives(self.ctx, group, dist.all_reduce, name)
        self._background[group].ready()  # discards the results of finished calls
        self._background[group].start(function=lambda _: function())

    def close(self) -> None:
        """Stop the background tasks."""
        for task in self._background.values():
            task.ready()
            task.close()

    def stage_group(self, stages: Sequence[int]) -> dist.ProcessGroup | None:
        """Create a group of the given stages of this rank's pipeline. Returns None on other stages."""
        rows = []
        for pipeline in self.layout.groups(("pp",)):
            rows.append([pipeline[stage] for stage in stages])
        return self._create_process_groups(rows)

    def _create_process_groups(self, rows: Iterable[Sequence[int]]) -> dist.ProcessGroup | None:
        """Create a group for each of the disjoint `rows` of ranks, and return the one that contains this rank."""
        own_group = None
        for row in rows:
            group = self.ctx.group(row)  # all ranks must call this for every row, members or not
            if group is not None:
                own_group = group
        return own_group

    def device_mesh(self, axes: MeshAxes) -> DeviceMesh:
        """Return the 1-D mesh along `axes`."""
        key = (axes,)
        if key not in self._meshes:
            self._meshes[key] = DeviceMesh.from_group(self.group(axes), self.ctx.device.type, mesh_dim_names=("dim",))
        return self._meshes[key]

    def fsdp_and_model_parallel_meshes(self, shard: MeshAxes, split: MeshAxes) -> tuple[DeviceMesh, DeviceMesh | None]:
        """Return the meshes for `fully_shard` and for tensor or expert parallelism, as slices of one parent."""
        if not split:
            return self.device_mesh(shard), None
        if (shard, split) not in self._meshes:
            grid = [self.layout.group(rank, split) for rank in self.layout.group(self.ctx.rank, shard)]
            self._meshes[shard, split] = DeviceMesh.from_group(
                [self.group(shard), self.group(split)],
                self.ctx.device.type,
                mesh=torch.tensor(grid),
                mesh_dim_names=("shard", "split"),
            )
        return self._meshes[shard, split]["shard"], self._meshes[shard, split]["split"]
