"""The base class of strategies that train a pipeline with unevenly replicated stages."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.strategy import Requirements, Strategy
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement
from geartrain.simulator.descriptions import describes
from geartrain.simulator.workload.pipeline_chunks import with_sequential_blocks
from geartrain.simulator.workload.spec import Workload

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


class UnevenPipelineStrategy(Strategy):
    """Base class of pipeline strategies whose stages may have different numbers of data-parallel replicas."""

    requirements = Requirements(sequential_model=True, uneven_replicas=True)
    attach_unsupported_reason = "each worker holds only one stage, but a training loop calls the whole model"
    splits_model = True

    @abstractmethod
    def chunk_layout(self, num_workers: int) -> PipelineChunkPlacement:
        """Return where the model is split, and which ranks run each chunk."""

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1  # each stage splits the global batch in its own way

    def check_task(self, task: Task, num_workers: int) -> None:
        from geartrain.simulator.timing_only.task import TimingOnlyTask

        if not isinstance(task, TimingOnlyTask):
            # Import lazily: the model analysis loads FSDP, which is slow, and predictions do not need it.
            from geartrain.papers.shared.uneven_pipeline.task_stage_model import evenly_replicated_layout
            from geartrain.strategies.model_parallel.execution.model_analysis import validate_layout_before_launch

            layout = self.chunk_layout(num_workers)
            validate_layout_before_launch(task, evenly_replicated_layout(layout), len(layout.ranks))

    def _check_splittable(self, workload: Workload, num_stages: int) -> None:
        """Raise `StrategyError` if the model has too few places where a single tensor passes between blocks."""
        num_blocks = len(with_sequential_blocks(workload).blocks)
        if num_blocks < num_stages:
            raise StrategyError(
                f"{self.name} cannot split {workload.name} into {num_stages} stages: it has {num_blocks} block(s) that "
                "pass a single tensor to the next.\n  use fewer stages, or ddp or fsdp"
            )


@describes(UnevenPipelineStrategy)
class UnevenPipelineClaims(Claims):
    """The results that `UnevenPipelineStrategy` must reproduce."""

    matches_single_process = False
