"""The batches that an unchanged Accelerate script gets before the job takes over."""

import itertools
import random
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from geartrain.attach.data.batch_source import BatchSource
from geartrain.common.errors import StrategyError
from geartrain.integrations.accelerate.first_steps import FirstSteps, LoaderPass
from geartrain.integrations.accelerate.script import AccelerateScript

data_loader = pytest.importorskip("accelerate.data_loader")


class LazyShuffle(IterableDataset):
    def __init__(self, draw):
        self.draw = draw

    def __iter__(self):
        rows = list(range(40))
        while rows:
            yield rows.pop(self.draw(len(rows)))


@pytest.mark.parametrize("draw", [random.randrange, lambda stop: int(torch.randint(stop, ()))], ids=["python", "torch"])
def test_the_job_reads_the_same_rows_again_although_the_loop_draws_from_the_generator_of_a_stream(draw):
    loader = data_loader.prepare_data_loader(DataLoader(LazyShuffle(draw), 4), num_processes=1, process_index=0)
    started = LoaderPass(loader=loader, epoch=0, order=[], index=0, starts_workers=True)
    batches = AccelerateScript()._first_batches(started, iter(loader), loader)
    rows = []
    for batch in itertools.islice(batches, 4):
        rows.append(batch.tolist())
        draw(1000)
    batches.close()

    steps = BatchSource(loader, 1).read_epoch(0, started.order)
    assert [step.batches[0] for step in itertools.islice(steps, 4)] == rows


@pytest.mark.parametrize(("num_read", "reason"), [(1, "several backward passes"), (2, "reads several batches")])
def test_two_backward_passes_in_a_row_are_explained_by_the_number_of_batches_read(num_read, reason, monkeypatch):
    monkeypatch.setattr(FirstSteps, "_check_other_optimizers", lambda *_: None)  # those of other tests
    loader = data_loader.prepare_data_loader(DataLoader(range(40), 4), num_processes=1, process_index=0)
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    accelerator = SimpleNamespace(_optimizers=[optimizer], _schedulers=[], sync_gradients=True)
    started = LoaderPass(loader=loader, epoch=0, order=[], index=0, starts_workers=True)
    with closing(AccelerateScript()._first_batches(started, iter(loader), loader)) as batches:
        list(itertools.islice(batches, num_read))
        with closing(FirstSteps(accelerator, [started])) as first:
            first.on_backward([started])
            with pytest.raises(StrategyError, match=reason):
                first.on_backward([started])
