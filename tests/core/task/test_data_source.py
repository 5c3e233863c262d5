"""A map-style dataset learns of each epoch."""

from tests.core.task.parts import make_task


class Epochs:
    epoch = None

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.epoch


def test_workers_that_share_a_dataset_each_read_their_own_epoch():
    task = make_task(train_data=Epochs())
    first = task.batches(0, 2, 2, 0)
    second = task.batches(1, 2, 2, 0)
    assert [first.take().data.item() for _ in range(5)] == [0, 0, 1, 1, 2]
    assert [second.take(1).data.item() for _ in range(3)] == [0, 0, 1]
    assert first.take().data.item() == 2
