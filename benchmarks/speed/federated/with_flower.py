"""The job on Flower's simulation engine, without its evaluation on the clients.

`run_simulation` is deprecated in favor of `flwr run`, which needs a project folder and starts the same engine.
"""

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch.utils.data import DataLoader

from benchmarks.speed.federated import job

clients, cohort, rounds = job.read_sizes()
client_app = ClientApp()
server_app = ServerApp()


@client_app.train()
def train(message, context):
    model = job.build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=job.LEARNING_RATE)
    data = job.client_data(context.node_config["partition-id"])
    for batch in DataLoader(data, job.BATCH):
        optimizer.zero_grad()
        job.loss(model, batch).backward()
        optimizer.step()
    reply = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(data)})}
    return Message(RecordDict(reply), reply_to=message)


@server_app.main()
def serve(grid, context):
    model = job.build_model()
    strategy = FedAvg(fraction_train=cohort / clients, fraction_evaluate=0.0, min_train_nodes=cohort)
    result = strategy.start(grid, ArrayRecord(model.state_dict()), num_rounds=rounds)
    model.load_state_dict(result.arrays.to_torch_state_dict())
    job.print_accuracy(model)


run_simulation(server_app, client_app, num_supernodes=clients)
