"""Reads a user's `DataLoader` in the same order on all workers, and loads only the samples that each one needs."""

from __future__ import annotations

import copy
import itertools
import math
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset
from torch.utils.data.sampler import RandomSampler, SequentialSampler, WeightedRandomSampler

from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import require_attributes, require_names
from geartrain.common.torch_compat.loop_calls import stop_persistent_workers
from geartrain.core.task.rng import fork_rng

if TYPE_CHECKING:
    from geartrain.attach.data.sampler_state import SamplerState
    from geartrain.core.task.own_generators import OwnGenerator

SampleOrder = list[Tensor]
"""The states of PyTorch's global CPU generator and of the loader's own, which decide the order of an epoch."""

_TORCH_SAMPLER_MODULES = ("torch.", "builtins", "accelerate.", "transformers.")  # they draw only with PyTorch


@dataclass(frozen=True, kw_only=True)
class StepSamples:
    """The global batches of one step: lists of indices, or for a stream, of samples.

    Attributes:
        next_order: In the last step of an epoch, the order of the next one. Otherwise None.
        num_next_batches: Those of the following step, if the epoch has one.
        has_last_draw: Whether the sampler drew numbers when it ran out, which `BatchSource.end_epoch` repeats.
        moved: The position that each sample had in the loader's order, if they were arranged by their lengths.
    """

    batches: list[Sequence[Any]]
    next_order: SampleOrder | None = None
    num_next_batches: int | None = None
    has_last_draw: bool = False
    moved: tuple[int, ...] = ()

    def batch_of(self, samples: Sequence[Any]) -> int:
        """Return the index, in the loader's order, of the batch from which most of `samples` are."""
        own = set(map(id, samples))  # those of a stream may not be hashable
        counts = [sum(id(sample) in own for sample in batch) for batch in self.batches]
        return counts.index(max(counts))


class BatchSource:
    """The parts of a `DataLoader`, which Accelerate may have prepared.

    Attributes:
        loader: The plain loader.
        prepared: Accelerate's wrapper, if there is one.
        batch_size: The loader's. Individual batches may have other sizes.
        batches_per_step: How many batches the job accumulates.
        generators: Those whose states form a `SampleOrder`.
        exhausts_sampler: Whether to ask the sampler for more after its last batch, which draws random numbers.
        make_worker_start: Given their seed, returns a `worker_init_fn` for the processes that start from now on.

    Raises:
        StrategyError: If the loader's batches cannot be divided.
    """

    def __init__(self, loader: Any, batches_per_step: int) -> None:
        self.batches_per_step = batches_per_step
        self.exhausts_sampler = True
        self.make_worker_start: Callable[[int], Callable[[int], None]] | None = None
        self._max_batches: int | None = None
        if type(loader).__module__.startswith("accelerate."):
            require_attributes(loader, ["base_dataloader", "begin", "end", "gradient_state"])
            require_names("accelerate.data_loader", ["BatchSamplerShard", "IterableDatasetShard"])
            require_names("accelerate.utils", ["send_to_device"])
        self.prepared = loader if hasattr(loader, "base_dataloader") else None
        self.loader = getattr(loader, "base_dataloader", loader)
        if not isinstance(self.loader, DataLoader) or self.loader.batch_sampler is None:
            raise StrategyError(
                f"expected a DataLoader with a batch_size or a batch_sampler, got a {type(loader).__name__} without.\n"
                "  loop over job.steps(count, batch_size=...), and take the rows job.share of each batch"
            )
        self.dataset: Any = self.loader.dataset
        self._batch_sampler: Any = self.loader.batch_sampler
        if self.prepared is not None:
            self._remove_sharding_of_accelerate()
        self.is_stream = isinstance(self.dataset, IterableDataset)
        self._sampler: Any = getattr(self._batch_sampler, "sampler", None)
        if isinstance(self._sampler, DistributedSampler) and self._sampler.num_replicas > 1:
            raise StrategyError(
                "the loader has a DistributedSampler, so its batches would be divided twice.\n"
                "  use shuffle=True instead, with the global batch size"
            )
        self._requests = _Requests()
        self._index_loader: DataLoader[Any] | None = None
        self._num_epochs_read = 0
        self._sampler_state: SamplerState | None = None
        self._epoch_generators: list[OwnGenerator] = []  # of a sampler or a stream that is told its epoch
        self.generators: list[Any] = self._torch_generators()
        self._first_checksums = [0] * len(self.generators)
        self._add_own_generators()
        self._num_seeding_generators = len(self.generators)  # a script may leave the following ones unseeded
        self._add_global_generators()
        self.batch_size: int = getattr(self._batch_sampler, "batch_size", None) or self._first_batch_size()

    def _remove_sharding_of_accelerate(self) -> None:
        accelerate = sys.modules["accelerate.data_loader"]
        if isinstance(self.dataset, accelerate.IterableDatasetShard):
            self.dataset = self.dataset.dataset
        if isinstance(self._batch_sampler, accelerate.BatchSamplerShard):
            self._batch_sampler = self._batch_sampler.batch_sampler
            sampler = getattr(self._batch_sampler, "sampler", None)
            if type(sampler) is RandomSampler:  # it gets another generator only on several processes
                sampler.generator = self.loader.generator

    def _torch_generators(self) -> list[torch.Generator]:
        generators = [torch.default_generator]
        for owner in (self.loader, self._batch_sampler, self._sampler):
            generator = getattr(owner, "generator", None)
            is_seeded_by_epoch = hasattr(owner, "set_epoch")
            if isinstance(generator, torch.Generator) and generator not in generators and not is_seeded_by_epoch:
                generators.append(generator)
        return generators

    @property
    def samplers(self) -> list[Any]:
        """The batch sampler, and the sampler or None."""
        return [self._batch_sampler, self._sampler]

    def _own_order_objects(self) -> list[Any]:
        """Return the stream or the samplers, unless they are all PyTorch's."""
        owners = [self.dataset] if self.is_stream else self.samplers
        return [] if all(type(owner).__module__.startswith(("torch.", "builtins")) for owner in owners) else owners

    def follow_sampler(self) -> SamplerState | None:
        """From now on, keep what a node that joins needs to know of those objects."""
        if owners := self._own_order_objects():
            from geartrain.attach.data.sampler_state import SamplerState

            self._sampler_state = SamplerState(owners, self.dataset)
        return self._sampler_state

    def _add_own_generators(self) -> None:
        """Without those of the script's sampler or stream, a node that joins late could not read the job's order."""
        owners = self._own_order_objects()
        if not owners:
            return
        from geartrain.core.task.own_generators import find_generators  # most loaders have PyTorch's samplers

        found = find_generators(owners, without=[*self.generators, *([] if self.is_stream else [self.dataset])])
        if any(hasattr(owner, "set_epoch") for owner in owners):
            self._epoch_generators = found
        else:
            self.generators += found
            self._first_checksums += [each.checksum() for each in found]

    def _add_global_generators(self) -> None:
        """A script's sampler or stream may draw from NumPy's or Python's, and should give the same rows as alone."""
        modules = [type(owner).__module__ for owner in self._own_order_objects()]
        if not all(module.startswith(_TORCH_SAMPLER_MODULES) for module in modules):
            from geartrain.core.task.own_generators import global_generators

            self.generators += global_generators()
            self._first_checksums += [0] * (len(self.generators) - self._num_seeding_generators)

    def needs_in_common(self, generator: OwnGenerator) -> bool:
        """Return whether the order depends on `generator`, although it is no part of a `SampleOrder`."""
        return any(each.generator is generator.generator for each in self._epoch_generators)

    def _first_batch_size(self) -> int:
        sampler = copy.copy(self).follow_sampler()
        with self._using(self.seeded_order(0), seed=0):
            size = len(next(iter(self._batch_sampler)))
        if sampler is not None:  # it may have counted an epoch, or shuffled its list
            sampler.rewind()
        return size

    def set_batch_size(self, batch_size: int) -> None:
        """Form batches of another size from the same sequence of samples. The user's loader does not change."""
        if batch_size == self.batch_size:
            return
        if not isinstance(self._batch_sampler, BatchSampler):
            raise StrategyError(
                f"the job's loader has batches of {batch_size}, and this node's batch sampler of {self.batch_size}.\n"
                "  give all nodes the same batch sampler"
            )
        self._batch_sampler = copy.copy(self._batch_sampler)
        self._batch_sampler.batch_size = batch_size
        self.batch_size = batch_size

    def limit_epochs(self, num_batches: int) -> None:
        """End each epoch after so many batches, if it has more."""
        if self.num_batches is None or num_batches < self.num_batches:
            self._max_batches = num_batches

    @property
    def num_batches(self) -> int | None:
        """The batches of an epoch, if that is known."""
        try:
            count = len(self.dataset) / self.batch_size if self.is_stream else len(self._batch_sampler)
        except TypeError:
            return None
        return self._max_batches or (math.floor(count) if self.loader.drop_last else math.ceil(count))

    @property
    def prefetch_batches(self) -> int:
        """How many batches the loader's processes load ahead, if they depend on this worker's share."""
        return 0 if self.is_stream else self.loader.num_workers * (self.loader.prefetch_factor or 0)

    # --- order ---

    def current_order(self) -> SampleOrder:
        """Return the order in which the plain loader would read now."""
        return [generator.get_state() for generator in self.generators]

    def seeded_order(self, seed: int) -> SampleOrder:
        """Return an order that depends only on `seed`, and on how the script has seeded a sampler's or a stream's."""
        previous = self.current_order()
        for index, generator in enumerate(self.generators):
            generator.manual_seed(seed + index + self._first_checksums[index])
        order = self.current_order()
        self._set_order(previous)
        return order

    def _set_order(self, order: SampleOrder) -> None:
        for generator, state in zip(self.generators, order, strict=False):
            generator.set_state(state.cpu().clone())

    @contextmanager
    def _using(self, order: SampleOrder, seed: int) -> Iterator[None]:
        """Draw from `order` and advance it. Python's and NumPy's generators start from `seed`, unless it has them."""
        previous = self.current_order()
        with fork_rng(seed):
            self._set_order(order)
            try:
                yield
                order[:] = self.current_order()[: len(order)]
            finally:
                self._set_order(previous)

    @contextmanager
    def reading_in(self, order: SampleOrder, seed: int) -> Iterator[None]:
        """Like `_using`, but a generator that is in the state of `order` advances, as with the plain loader."""
        before = list(order)
        with self._using(order, seed):
            yield
        for generator, old, new in zip(self.generators, before, order, strict=False):
            if torch.equal(generator.get_state(), old.cpu()):
                generator.set_state(new)

    def read_epoch(self, epoch: int, order: SampleOrder | None, *, is_first: bool = True) -> Iterator[StepSamples]:
        """Yield an epoch's steps. With an `order`, the script's own random numbers do not matter.

        Args:
            is_first: Whether this is the job's first epoch.
        """
        if self._sampler_state is not None:
            self._sampler_state.begin_epoch(epoch)
        for owner in (self.dataset, self._batch_sampler, self._sampler):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(epoch)
        starts_workers = is_first or not self.loader.persistent_workers
        batches = itertools.islice(self._read_batches(starts_workers=starts_workers), self._max_batches)
        state = self.current_order()
        if order is not None:  # that of an older checkpoint has only PyTorch's generators
            state = [*order, *state[len(order) : self._num_seeding_generators]]
        seeds = itertools.count(order_checksum(state))

        is_usual = self.has_usual_sampler
        # Isolating the generators is slow.
        quiet_steps = range(1, (self.num_batches or 0) // self.batches_per_step - 1 if is_usual else 0)
        numbers = itertools.count()

        def read_step() -> list[Sequence[Any]]:
            number = next(numbers)
            if order is None or number in quiet_steps:
                return list(itertools.islice(batches, self.batches_per_step))
            with (self._using if is_usual and number > 0 else self.reading_in)(state, next(seeds)):
                return list(itertools.islice(batches, self.batches_per_step))

        current = read_step()
        if not current:
            raise StrategyError(f"the loader has no batch in epoch {epoch}; check its dataset and drop_last")
        shuffled = self._sampler_checksum(state)
        while following := read_step():
            yield StepSamples(batches=current, num_next_batches=len(following))
            current = following
        has_last_draw = is_usual and self._sampler_checksum(state) != shuffled
        if order is None:
            state = self.current_order()
        elif len(state) < len(self.generators):  # all nodes must make the same guess
            state += self.seeded_order(0)[len(state) :]
        yield StepSamples(batches=current, next_order=state, has_last_draw=has_last_draw)

    def end_epoch(self, last: StepSamples) -> None:
        """Draw the spare permutation with which a `RandomSampler` ends, as an evaluation may have used its generator.

        The next epoch's order depends only on how many numbers both have drawn.
        """
        if not last.has_last_draw or last.next_order is None:
            return
        # A plain loader may have drawn it already, or the process that wrote a checkpoint.
        if self._sampler_checksum(self.current_order()) != self._sampler_checksum(last.next_order):
            torch.randperm(len(self._sampler), generator=self._sampler.generator, device="cpu")

    def _sampler_checksum(self, order: SampleOrder) -> int | None:
        """Cover only the sampler's `generator`, since another thread may draw from the global ones at any time."""
        own = getattr(self._sampler, "generator", None)
        states = [state for generator, state in zip(self.generators, order, strict=False) if generator is own]
        return order_checksum(states) if states else None

    @property
    def has_usual_sampler(self) -> bool:
        """Whether it is one of those of PyTorch that draw random numbers only at the ends of an epoch."""
        own = self._sampler
        seedable = getattr(sys.modules.get("accelerate.data_loader"), "SeedableRandomSampler", RandomSampler)
        is_random = type(own) in (RandomSampler, seedable)  # the Trainer has the latter
        is_shuffled = is_random and not own.replacement and len(own) == len(own.data_source)
        is_known = is_shuffled or type(own) in (SequentialSampler, WeightedRandomSampler)
        return is_known and type(self._batch_sampler) is BatchSampler and not self.is_stream

    def first_steps(self) -> Iterator[list[Sequence[Any]]]:
        """Yield the global batches of steps without end, for a test. The job's own order does not depend on that."""
        source = copy.copy(self)
        source._sampler_state = None
        if not self.is_stream:  # a sampler may count its epochs, or have a generator of its own
            with suppress(TypeError):
                source._batch_sampler = copy.deepcopy(self._batch_sampler, {id(self.dataset): self.dataset})
            source._sampler = getattr(source._batch_sampler, "sampler", None)
        for number in itertools.count():
            is_first = True
            for step in source.read_epoch(0, self.seeded_order(number)):
                if step.next_order is None or is_first:  # a loop may treat the short end of an epoch in its own way
                    yield step.batches
                is_first = False

    def _read_batches(self, *, starts_workers: bool) -> Iterator[Sequence[Any]]:
        generator = self.loader.generator
        if self.is_stream:
            from geartrain.attach.data.samples import sample_transport

            pack, unpack = sample_transport(self.loader)
            options = {"batch_size": self.batch_size, "drop_last": self.loader.drop_last, "generator": generator}
            yield from map(unpack, self._new_loader(collate_fn=pack, **options))
            return
        # A DataLoader draws its workers' seed before its sampler starts. Doing so too keeps the script's order.
        if starts_workers:
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        limit = None if self.exhausts_sampler else self.num_batches
        for batch in itertools.islice(self._batch_sampler, limit):
            yield list(batch)

    # --- loading ---

    def load_indices(self, batches: Iterator[Sequence[Any]]) -> Iterator[Any]:
        """Start loading these batches of indices, in place of earlier ones. Worker processes are reused."""
        self._requests.batches = batches
        if self._index_loader is None:
            order = self.current_order()[: self._num_seeding_generators]
            seed = order_checksum(order) + self._num_epochs_read  # it draws no random number
            self._index_loader = self._new_loader(
                batch_sampler=self._requests,
                collate_fn=self.loader.collate_fn,
                pin_memory=self.loader.pin_memory,
                persistent_workers=self.loader.num_workers > 0,
                generator=torch.Generator().manual_seed(seed),
            )
            if self.make_worker_start is not None:
                self._index_loader.worker_init_fn = self.make_worker_start(seed)
        return iter(self._index_loader)

    def renew_workers(self) -> None:
        """Call for each epoch. As in the plain loader, only persistent workers keep their copy of the dataset."""
        self._num_epochs_read += 1
        if not self.loader.persistent_workers:
            self.stop_workers()

    def stop_workers(self) -> None:
        """End the loader's processes. Left to the garbage collector, that would fail in the next forked process."""
        if self._index_loader is not None:
            stop_persistent_workers(self._index_loader)
        self._index_loader = None

    def _new_loader(self, **options: Any) -> DataLoader[Any]:
        return DataLoader(
            self.dataset,
            num_workers=self.loader.num_workers,
            timeout=self.loader.timeout,
            worker_init_fn=self.loader.worker_init_fn,
            multiprocessing_context=self.loader.multiprocessing_context,
            prefetch_factor=self.loader.prefetch_factor,
            **options,
        )

    def checksum(self, step: StepSamples) -> int:
        """Return a number that is equal on workers that have read the same step, whatever their hardware."""
        batch = step.batches[0]
        ends = [len(batch), batch[0], batch[-1]]
        if type(batch[0]) is not int:
            from geartrain.attach.data.samples import summarize_samples

            ends = summarize_samples(ends)
        return zlib.crc32(repr([*ends, *step.moved]).encode())


class _Requests:
    """A batch sampler whose batches can be replaced, which a `DataLoader` does not allow for the sampler itself."""

    batches: Iterator[Sequence[Any]]

    def __iter__(self) -> Iterator[Sequence[Any]]:
        return self.batches


def order_checksum(order: SampleOrder) -> int:
    """Return 32 bits that depend on all generators of `order`."""
    return zlib.crc32(torch.cat(order).cpu().numpy().tobytes())
