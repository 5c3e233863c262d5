"""The job in Apple's pfl, in one process. It evaluates its clients only in the first round, which it always does."""

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.aggregate.weighting import WeightByDatapoints
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Weighted
from pfl.model.pytorch import PyTorchModel

from benchmarks.speed.federated import job

clients, cohort, rounds = job.read_sizes()
model = job.build_model()
model.loss = lambda *batch: job.loss(model, batch)
model.metrics = lambda *batch: {"loss": Weighted.from_unweighted(job.loss(model, batch).item())}
sampler = get_user_sampler("minimize_reuse", list(range(clients)))
data = FederatedDataset(lambda client: Dataset(job.client_data(client).tensors), sampler)
FederatedAveraging().run(
    NNAlgorithmParams(rounds, evaluation_frequency=rounds, train_cohort_size=cohort, val_cohort_size=0),
    SimulatedBackend(data, val_data=None, postprocessors=[WeightByDatapoints()]),
    PyTorchModel(model, torch.optim.SGD, central_optimizer=torch.optim.SGD(model.parameters(), lr=1.0)),
    NNTrainHyperParams(local_num_epochs=1, local_learning_rate=job.LEARNING_RATE, local_batch_size=job.BATCH),
)
job.print_accuracy(model)
