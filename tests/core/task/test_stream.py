"""Tests of streams that are sharded or have a state, and of resuming on changed data."""

import os
import random

import pytest
import torch
import torch.distributed as dist
from torch.distributed import get_rank, get_world_size
from torch.utils.data import IterableDataset

import geartrain as gt
from geartrain.checkpoint.serialization import read_state, write_state
from geartrain.common.errors import GeartrainError, TaskError
from geartrain.core.task.fingerprint import CHANGED_DATA_NOTE
from geartrain.core.task.stream import INEXACT_STATE_NOTE, UNEXPECTED_SAMPLES_NOTE, uneven_epochs_notes
from tests.core.task.parts import make_task

SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}
READS = []


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


class Stateful(Stream):
    position = 0

    def __iter__(self):
        for sample in self.samples()[self.position :]:
            READS.append(sample)
            self.position += 1
            yield sample + torch.rand(()).item() / 2
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def by_rank(size=21):
    return range(size)[get_rank() :: get_world_size()]


def sharded_in_constructor():
    samples = range(21)[int(os.environ["RANK"]) :: int(os.getenv("WORLD_SIZE"))]
    return Stream(lambda: samples)


def take(batches, count, size=None):
    return [sample for _ in range(count) for sample in batches.take(size).data.tolist()]


def workers_of(data, count, batch=6, **options):
    task = make_task(train_data=data, **options)
    return [task.batches(rank, count, batch, 0) for rank in range(count)]


def counting_task(data):
    """Row i of the weights goes down by one whenever sample i is trained on, with a global batch of 6."""

    def model():
        layers = torch.nn.Sequential(torch.nn.Embedding(21, 1), torch.nn.Linear(1, 1, bias=False))
        torch.nn.init.zeros_(layers[0].weight)
        torch.nn.init.ones_(layers[1].weight)
        return layers

    return gt.Task(
        model=model,
        train_data=data,
        loss=lambda model, batch: model(batch.long()).mean(),
        optimizer=lambda model: torch.optim.SGD(
            [{"params": model[0].parameters(), "lr": 6.0}, {"params": model[1].parameters()}], lr=0.0
        ),
        coupled_loss=False,  # or the split test would read batches too
    )


def counts(result):
    return (-result.model[0].weight).round().flatten().tolist()


@pytest.mark.parametrize("data", [Stream(by_rank), sharded_in_constructor])
@pytest.mark.parametrize("strategy", ["ddp", "pipeline"])
def test_stream_that_shards_itself_is_trained_on_completely(data, strategy):
    workers = 3 if strategy == "ddp" else 2
    options = {"strategy": strategy, "workers": workers, "batch": 6, "steps": 7, **SIMULATED}
    if strategy == "ddp":
        assert counts(gt.train(counting_task(data), **options)) == [2] * 21
    else:  # one replica, which drops the partial batch
        options.update(strategy="pipeline:num_microbatches=2", steps=3)
        assert counts(gt.train(counting_task(data), **options)) == [1] * 18 + [0] * 3


@pytest.mark.extended
@pytest.mark.multi
def test_real_workers_read_shards_of_unequal_length():
    result = gt.train(counting_task(sharded_in_constructor), workers=2, batch=6, steps=4)
    assert counts(result) == [2, 2, 1, 2] + [1] * 17


def test_result_says_that_a_short_shard_was_repeated():
    data = Stream(lambda: [range(18), range(18, 21)][get_rank()])
    result = gt.train(counting_task(data), workers=2, batch=6, steps=6, **SIMULATED)
    assert counts(result) == [1] * 18 + [6] * 3
    assert uneven_epochs_notes([0, 5])[0] in result.notes


def test_stream_that_shuffles_or_seeds_with_the_global_generator():
    workers = workers_of(Stream(lambda: torch.randperm(18)[get_rank() :: get_world_size()]), 3)
    assert sorted(sample for worker in workers for sample in take(worker, 3)) == list(range(18))

    def seeded_by_rank():
        torch.manual_seed(get_rank())
        while True:
            yield torch.rand(())

    assert len({sample for worker in workers_of(Stream(seeded_by_rank), 2) for sample in take(worker, 3)}) == 18


def test_stream_that_asks_for_its_rank_only_to_log_is_not_repeated():
    workers = workers_of(Stream(lambda: range(30 + 0 * get_rank())), 2)
    assert [take(worker, 2) for worker in workers] == [[0, 1, 2, 6, 7, 8], [3, 4, 5, 9, 10, 11]]
    assert not dist.is_initialized()


def test_evaluation_reads_all_shards():
    assert sum(batch.num_samples for batch in make_task(eval_data=sharded_in_constructor).eval_batches()) == 21


def test_streams_that_cannot_work_are_rejected():
    with pytest.raises(TaskError, match="shard 2 of 3"):
        workers_of(Stream(lambda: by_rank(2)), 3)[2].take()
    with pytest.raises(TaskError, match="lockstep"):
        workers_of(Stream(lambda: dist.all_reduce(torch.ones(1))), 2)[0].take()
    file_per_rank = Stream(lambda: range(8 * get_rank(), 8 * get_rank() + 8))
    with pytest.raises(GeartrainError, match="ignores the world size"):
        gt.train(
            counting_task(file_per_rank),
            strategy="pipeline:num_microbatches=2",
            workers=2,
            batch=6,
            steps=1,
            **SIMULATED,
        )


def resume(original, resumed, folder):
    write_state(folder, original.state_dict())
    resumed.load_state_dict(read_state(folder))


@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.parametrize("steps", [1, 10, 23])
@pytest.mark.parametrize("samples", [lambda: range(60), lambda: by_rank(60)])
def test_stateful_stream_resumes_without_rereading(samples, steps, size, tmp_path):
    uninterrupted, original, resumed = (workers_of(Stateful(samples), 2)[1] for _ in range(3))
    expected = take(uninterrupted, steps + 20, size)
    before = take(original, steps, size)
    resume(original, resumed, tmp_path)
    READS.clear()
    first = take(resumed, 1, size)
    assert len(READS) <= 12
    assert before + first + take(resumed, 19, size) == before + take(original, 20, size) == expected
    assert resumed.notes == []


@pytest.mark.multi
def test_position_of_a_prefetched_stream_is_that_of_the_last_batch_taken(tmp_path):
    original, resumed = (workers_of(Stateful(lambda: by_rank(600)), 2, loader_workers=2)[1] for _ in range(2))
    with original.prefetching():
        take(original, 9)
        resume(original, resumed, tmp_path)
        expected = take(original, 3)
    READS.clear()
    assert take(resumed, 3) == expected
    assert len(READS) == 12


@pytest.mark.extended
def test_sharded_stream_resumes_with_another_number_of_workers(tmp_path):
    task = counting_task(Stateful(by_rank))
    options = {"batch": 6, "out": tmp_path, "resume": True, **SIMULATED}
    gt.train(task, workers=3, steps=2, **options)
    READS.clear()
    result = gt.train(task, workers=2, steps=7, **options)
    assert counts(result) == [2] * 21
    assert len(READS) <= 2 * 8 + 4 * 2 * 6  # the trial batches, and two shards per worker up to one batch ahead


@pytest.mark.extended
@pytest.mark.parametrize("shuffle", [False, True])
def test_hugging_face_stream_is_split_by_files_and_resumes_exactly(shuffle, tmp_path):
    datasets = pytest.importorskip("datasets")

    def read(row):
        READS.append(row["x"])
        return row

    data = datasets.Dataset.from_dict({"x": list(range(96))}).to_iterable_dataset(num_shards=4).map(read)
    if shuffle:
        data = data.shuffle(seed=1, buffer_size=10)
    options = {"collate_fn": lambda rows: torch.tensor([row["x"] for row in rows])}
    assert take(workers_of(data.skip(8), 2, **options)[1], 1) == [row["x"] for row in data.take(14)][11:]
    workers = workers_of(data, 2, **options)
    READS.clear()
    assert sorted(take(workers[0], 16) + take(workers[1], 16)) == list(range(96))
    assert shuffle or len(READS) <= 96 + 2
    take(workers[1], 5)
    resumed = workers_of(data, 2, **options)[1]
    resume(workers[1], resumed, tmp_path)
    READS.clear()
    first = take(resumed, 1)
    assert shuffle or len(READS) <= 6
    assert first + take(resumed, 20) == take(workers[1], 21)
    assert resumed.notes == ([INEXACT_STATE_NOTE] if shuffle else [])


def rows_of(samples, num_files):
    datasets = pytest.importorskip("datasets")

    def read(row):
        READS.append(row["x"])
        return row

    return datasets.Dataset.from_dict({"x": list(samples)}).to_iterable_dataset(num_shards=num_files).map(read)


def collate_rows(rows):
    return torch.tensor([row["x"] for row in rows])


@pytest.mark.extended
def test_many_files_are_split_even_if_the_workers_do_not_divide_them():
    workers = workers_of(rows_of(range(51), 17), 2, collate_fn=collate_rows)
    READS.clear()
    assert sorted(take(workers[0], 9) + take(workers[1], 8)) == list(range(51))
    assert len(READS) <= 51 + 2


@pytest.mark.extended
def test_a_shuffled_stream_is_not_reread_far_from_its_start(tmp_path, monkeypatch):
    monkeypatch.setattr("geartrain.core.task.stream.MAX_REREAD_SAMPLES", 100)
    data = rows_of(range(400), 1).shuffle(seed=1, buffer_size=10)
    original, resumed = (workers_of(data, 1, collate_fn=collate_rows)[0] for _ in range(2))
    before = take(original, 40)
    resume(original, resumed, tmp_path)
    READS.clear()
    after = take(resumed, 1)
    assert len(READS) < 60
    after += take(resumed, 20)
    assert len(set(before + after)) == len(before + after)
    assert resumed.notes == [UNEXPECTED_SAMPLES_NOTE]


def logged(sample):
    READS.append(sample)
    return sample


class Counter:
    def __init__(self, size):
        self.size = size
        self.position = 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.position == self.size:
            raise StopIteration
        self.position += 1
        return logged(self.position - 1)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def stateful_iterator():
    return Stream(lambda: Counter(90))


def sampled_nodes():
    nodes = pytest.importorskip("torchdata.nodes")
    source = nodes.SamplerWrapper(range(get_rank(), 180, get_world_size()))
    return nodes.Loader(nodes.Mapper(source, logged))


def prefetched_nodes():
    nodes = pytest.importorskip("torchdata.nodes")
    return nodes.Loader(nodes.Prefetcher(nodes.IterableWrapper(Counted()), prefetch_factor=2))


class Counted(Stateful):
    def __init__(self):
        super().__init__(lambda: range(90))

    def __iter__(self):
        return (int(sample) for sample in super().__iter__())


@pytest.mark.parametrize("steps", [13, 15, 44])
@pytest.mark.parametrize("data", [stateful_iterator, sampled_nodes, prefetched_nodes])
def test_torchdata_streams_resume_without_rereading(data, steps, tmp_path):
    uninterrupted, original, resumed = (workers_of(data, 2)[1] for _ in range(3))
    expected = take(uninterrupted, steps + 20)
    before = take(original, steps)
    resume(original, resumed, tmp_path)
    READS.clear()
    first = take(resumed, 1)
    assert len(READS) <= 30
    assert before + first + take(resumed, 19) == expected
    assert resumed.notes == []


@pytest.mark.extended
def test_check_compares_a_sharded_stream_on_the_same_batches():
    data = Stream(lambda: range(21)[get_rank() * 10 :])
    report = gt.check_strategies(counting_task(data), strategies=["ddp"], workers=2, batch=6, steps=2)
    assert [outcome for outcome in report.outcomes if outcome.status not in ("passed", "skipped")] == []


class Augmented:
    """A map-style dataset of an input with noise from `rng` and a label."""

    def __init__(self, offset, rng):
        self.offset = offset
        self.rng = rng

    def __len__(self):
        return 40

    def __getitem__(self, index):
        return index + (self.rng or random).random(), index + self.offset


class AugmentedStream(IterableDataset):
    def __init__(self, offset, rng):
        self.samples = Augmented(offset, rng)
        self.position = 0

    def __iter__(self):
        return (self.samples[index] for index in range(40))


class StatefulAugmentedStream(AugmentedStream):
    state_dict = Stateful.state_dict
    load_state_dict = Stateful.load_state_dict

    def __iter__(self):
        while True:
            self.position += 1
            yield self.samples[self.position]


@pytest.mark.parametrize("offset", [0, 1])
@pytest.mark.parametrize("make_rng", [lambda: None, random.Random])
@pytest.mark.parametrize("dataset", [Augmented, AugmentedStream, StatefulAugmentedStream])
def test_changed_data_is_noticed_and_augmentation_is_not(dataset, make_rng, offset, tmp_path):
    original = workers_of(dataset(0, make_rng()), 2)[0]
    resumed = workers_of(dataset(offset, make_rng()), 2)[0]
    for _ in range(3):
        original.take()
    resume(original, resumed, tmp_path)
    resumed.take()
    assert resumed.notes == ([CHANGED_DATA_NOTE] if offset else [])


@pytest.mark.extended
def test_result_says_that_the_data_changed(tmp_path):
    options = {"workers": 2, "batch": 6, "out": tmp_path, "resume": True, **SIMULATED}
    gt.train(counting_task(torch.arange(20)), steps=1, **options)
    assert CHANGED_DATA_NOTE not in gt.train(counting_task(torch.arange(20)), steps=2, **options).notes
    assert CHANGED_DATA_NOTE in gt.train(counting_task(torch.arange(20) + 1), steps=3, **options).warnings
