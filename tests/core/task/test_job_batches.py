"""Any range of any step holds the samples that a single process has there."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import geartrain as gt
from geartrain.core.task.batch import Batch
from geartrain.core.task.job_batches import JobBatches
from tests.trainer.shared_job import BATCH, SIZE, Stream, make_task

ORDER = torch.arange(SIZE).repeat(3).split(BATCH)


class OwnLoader:
    def __init__(self):
        self.batches = iter(ORDER)

    def take(self):
        return Batch((next(self.batches),), BATCH)


class OwnLoaderTask(gt.Task):
    def __init__(self):
        pass

    def batches(self, rank, num_workers, batch, seed):
        return OwnLoader()


@pytest.mark.parametrize("task", [make_task(shuffle=False), make_task(train_data=Stream()), OwnLoaderTask()])
@settings(max_examples=15, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 12), st.integers(0, 6), st.integers(0, 6)), max_size=5))
def test_steps_may_be_repeated_skipped_and_rolled_back(task, reads):
    batches = JobBatches(task, 0, 1, BATCH, 0)
    for step, start, count in reads:
        batches.select(step, range(start, start + count))
        if count:
            batch = batches.take()
            assert torch.equal(batch.data[0], ORDER[step][start : start + count])
            assert batch.weight == pytest.approx(count / BATCH)


def test_repeated_step_loses_no_local_sample():
    batches = JobBatches(make_task(shuffle=False, local_data=True), 0, 1, BATCH, 0)
    samples = {}
    for step, count in [(0, 3), (1, 3), (1, 5), (2, 2)]:
        batches.select(step, range(4, 4 + count))
        samples[step] = batches.take().data[0]
    assert torch.cat(list(samples.values())).tolist() == list(range(10))
