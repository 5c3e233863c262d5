"""A classifier with Ignite's engines, whose loader takes the global batch size."""

import ignite.distributed as idist
import inputs
import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import Checkpoint, DiskSaver
from ignite.metrics import Accuracy
from torch import nn


def train(local_rank):
    torch.manual_seed(idist.get_rank())
    model = idist.auto_model(nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 2)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    loader = idist.auto_dataloader(inputs.make_samples(8), batch_size=2 * inputs.BATCH, shuffle=True)
    test_loader = idist.auto_dataloader(inputs.make_samples(8, seed=1), batch_size=2 * inputs.BATCH, shuffle=False)
    trainer = create_supervised_trainer(model, optimizer, nn.CrossEntropyLoss(), idist.device())
    evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy()}, idist.device())
    state = {"model": model, "optimizer": optimizer, "trainer": trainer}
    if checkpoint := inputs.latest_checkpoint():
        Checkpoint.load_objects(state, checkpoint)
    if idist.get_world_size() > 1:
        trainer.add_event_handler(Events.EPOCH_STARTED, lambda: loader.sampler.set_epoch(trainer.state.epoch))
    trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: print(evaluator.run(test_loader).metrics))
    trainer.add_event_handler(Events.EPOCH_COMPLETED, Checkpoint(state, DiskSaver("out", require_empty=False)))
    trainer.run(loader, inputs.EPOCHS)


with idist.Parallel("nccl") as parallel:
    parallel.run(train)
