"""Takes the place of a library's training loader in an elastic job."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.drawn_epoch import draw_epoch
from geartrain.attach.data.work_split import BatchShare, Microbatch, SplitBatches, split_each_batch, split_with_limit
from geartrain.attach.init import init
from geartrain.attach.job import AttachedJob
from geartrain.attach.sharded_loader import LoadedStep, ShardedLoader
from geartrain.common.errors import StrategyError

logger = logging.getLogger(__name__)


class JobSteps:
    """A loader with one item for each step of the job, since the number of micro-batches changes with the share.

    The main node defines the global batch. On others, the loader's batch size limits the micro-batches.
    The library asks for the length before the strategy is attached, so the loader is empty until `connect`.

    Args:
        loader: The library's `DataLoader`, with the batch size of one device.
        accumulation: The library's batches per step, or None if the integration cannot add backward passes.
        on_step: Called with each step, and returns the item to yield.
        local_data, coupled_loss: See `GeartrainTrainer`.
        counts_batches: Whether the library's own loop ends an epoch by its length, without asking for another batch.

    Attributes:
        batch_size: The job's global batch size.
    """

    def __init__(
        self,
        loader: Any,
        accumulation: int | None,
        on_step: Callable[[LoadedStep], Any],
        *,
        local_data: bool,
        coupled_loss: bool | None,
        counts_batches: bool = False,
    ) -> None:
        ctx = init()
        assert ctx.elastic is not None, "the script has joined a job"
        self._on_step = on_step
        self.has_local_data = local_data
        self._coupled_loss = coupled_loss
        self._loader: ShardedLoader | None = None
        self._own_loader = loader
        self._num_next_batches: int | None = None
        self.is_passing_through = False
        self.source = BatchSource(loader, 1)
        self.source.exhausts_sampler = not counts_batches or self.source.loader.num_workers > 0  # they read ahead
        self.dataset = self.source.dataset
        own_size = self.source.batch_size
        self.batch_size = own_size * (accumulation or 1) * ctx.num_workers
        job_size = own_size
        if not ctx.elastic.is_main:
            spec = ctx.elastic.wait_for_job()
            self.batch_size = spec.batch or self.batch_size
            job_size = spec.loader_batch or own_size

        self._max_microbatch = own_size
        self._max_share = None
        self._split: SplitBatches = self._split_with_limit
        if coupled_loss and own_size < job_size:
            raise StrategyError(
                f"the loss compares the samples of a batch of {job_size}, but this node's batch size is {own_size}."
                f"\n  set it to {job_size}"
            )
        if accumulation is None:
            self._max_share = job_size if coupled_loss else own_size
            if not coupled_loss:
                self._split = split_each_batch
                job_size = self.batch_size
        self.source.set_batch_size(job_size)
        self.source.batches_per_step = self.batch_size // job_size

    def _split_with_limit(self, batches: Sequence[Sequence[Any]], share: BatchShare) -> list[Microbatch]:
        if share.has_all_passes:  # the job has chosen a share whose parts fit
            return split_each_batch(batches, share)
        return split_with_limit(batches, share, self._progress.plan.max_microbatch or self._max_microbatch)

    def connect(self, job: AttachedJob, on_job_end: Callable[[], None] = lambda: None) -> None:
        """Yield the steps of `job` from now on, and call `on_job_end` when it has no more for this node."""
        self._driver = job.driver
        self._progress = job.driver.progress
        self._on_job_end = on_job_end
        if self._coupled_loss and job.is_main and self.source.batches_per_step == job.ctx.num_workers:
            logger.warning(
                "Other machines cannot help: the loss may compare the samples of a batch, so batches are not divided, "
                "and each worker here has only one per step. With gradient accumulation, they share a step's batches"
            )
        self._loader = ShardedLoader(
            self.source,
            job.driver,
            split=self._split,
            max_share=self._max_share,
            max_microbatch=self._max_microbatch,
            local=self.has_local_data,
            coupled_loss=self._coupled_loss,
            is_under_library=True,
        )

    def draw_order(self) -> None:
        """Call between two steps, before drawing random numbers that a plain loop draws after the next batch."""
        self._driver.end_step_if_taken()
        position = self._progress.position
        step = self._progress.step
        if self.has_local_data or position.index > 0 or position.drawn is not None:
            return
        position.restore_generators()
        is_final = bool(position.order) and not position.is_between_epochs(step)
        order = position.order if is_final else position.generator_states()
        position.drawn = draw_epoch(self.source, position.epoch, order, is_first=step == 0)

    @property
    def num_next_batches(self) -> int:
        """The job's batches in the next step. Only reading tells where a stream ends, so this is an upper bound."""
        drawn = self._progress.position.drawn
        return drawn.num_first_batches if drawn else self._num_next_batches or self.source.batches_per_step

    def repeat_void_step(self) -> LoadedStep | None:
        """See `ShardedLoader.repeat_void_step`. Call after the step's backward passes, and before its update."""
        return None if self._loader is None else self._loader.repeat_void_step()

    def lost_shares(self) -> Iterator[LoadedStep]:
        """See `ShardedLoader.lost_shares`."""
        return iter(()) if self._loader is None else self._loader.lost_shares()

    def pass_through(self) -> None:
        """Yield the library's own batches after all, because the main node trains alone. Call between epochs."""
        self.is_passing_through = True

    def __len__(self) -> int:
        if self.is_passing_through:
            return len(self._own_loader)
        if self.has_local_data or self.source.num_batches is None:
            raise TypeError("the length of an epoch is not known")
        return math.ceil(self.source.num_batches / self.source.batches_per_step)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._own_loader) if self.is_passing_through else self._steps()

    def _steps(self) -> Iterator[Any]:
        if self._loader is not None:
            for step in self._loader.steps():
                self._num_next_batches = step.job_samples.num_next_batches
                yield self._on_step(step)
            if self._progress.has_ended:
                self._on_job_end()
