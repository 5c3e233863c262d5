"""The job in EXO Gym at commit 9fa323c, without its evaluation and its search for a microbatch size."""

import exogym.trainer
import torch
from exogym.strategy import FedAvgStrategy, OptimSpec

from benchmarks.speed.federated import job

# Its own function names the loopback interface of macOS, and so fails on Linux.
exogym.trainer.init_process_group_portsafe = torch.distributed.init_process_group


class ModelWithLoss(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = job.build_model()

    def forward(self, batch):
        return job.loss(self.model, batch)


def load_data(rank, num_nodes, train_dataset):
    return job.client_data(rank)


if __name__ == "__main__":
    clients, _, rounds = job.read_sizes()
    # It ignores `inner_optim`, and would then use AdamW.
    strategy = FedAvgStrategy(optim_spec=OptimSpec(torch.optim.SGD, lr=job.LEARNING_RATE), H=job.PERIOD)
    trainer = exogym.trainer.Trainer(ModelWithLoss(), load_data, load_data, device="cpu")
    options = {"batch_size": job.BATCH, "minibatch_size": job.BATCH, "val_size": 0, "run_name": "fedavg"}
    trained = trainer.fit(rounds, strategy, clients, **options)
    job.print_accuracy(trained.model)
