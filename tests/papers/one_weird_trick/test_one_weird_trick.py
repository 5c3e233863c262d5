"""`one_weird_trick` against plain PyTorch loops and the byte counts that follow from the paper."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.checks import ConformanceSuite
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.workloads import get_workload
from geartrain.tasks.digits import Digits
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, StepRunner, plain_loop, run, sent_per_step, train

EXCHANGES = ["gather", "broadcast", "interleave"]


class SmallCNN(nn.Module):
    """Has functional code between its layers, and fewer classes than three ranks need for a shard each."""

    def __init__(self, between=None, skip=False):
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3)
        self.fc1 = nn.Linear(8, 8)
        self.between = between or nn.LayerNorm(8)
        self.fc2 = nn.Linear(8, 2)
        self.skip = skip

    def forward(self, images):
        features = F.relu(self.conv(images)).view(len(images), -1)
        hidden = self.between(F.relu(self.fc1(features), inplace=True))
        return F.log_softmax(self.fc2(hidden + features if self.skip else hidden), 1)


def nll(model, batch):
    return F.nll_loss(model(batch[0]), batch[1])


def sgd(parameters, lr=0.1):
    return torch.optim.SGD(parameters, lr=lr, momentum=0.9, weight_decay=0.01)


def cnn_task(model=SmallCNN, loss=nll, **options):
    images = torch.randn(48, 1, 4, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    data = TensorDataset(images, torch.arange(48) % 2)
    return gt.Task(
        model=lambda: model().double(), train_data=data, loss=loss, optimizer=lambda m: sgd(m.parameters()), **options
    )


def assert_equals_plain_loop(engine, exchange):
    results = train(engine, gt.OneWeirdTrick(exchange=exchange), cnn_task(), 3, steps=3, batch=8)
    torch.testing.assert_close(results[0]["weights"], plain_loop(cnn_task(), steps=3, batch=8), rtol=0, atol=1e-12)
    for result in results[1:]:
        assert all(map(torch.equal, result["weights"], results[0]["weights"]))


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_every_exchange_equals_plain_loop_on_all_ranks(exchange):
    assert_equals_plain_loop(SIMULATED, exchange)


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize("exchange", EXCHANGES[1:])
def test_real_processes_equal_plain_loop(exchange):
    assert_equals_plain_loop(real_engine(), exchange)


def test_one_worker_equals_plain_loop_bitwise():
    (result,) = train(SIMULATED, gt.OneWeirdTrick(), cnn_task(), 1)
    assert all(map(torch.equal, result["weights"], plain_loop(cnn_task(), steps=4, batch=8)))


@pytest.mark.parametrize(
    ("exchange", "lr_scale", "rounds"),
    [("broadcast", None, [[0, 1, 2, 3], [4, 5, 6]]), ("interleave", 0.25, [[0, 1, 4, 5], [2, 3, 6]])],
)
def test_updates_between_rounds_equal_sequential_reference(exchange, lr_scale, rounds):
    task = cnn_task()
    model = task.build_model(0)
    batches = task.batches(0, 1, 7, seed=3)
    head = sgd([*model.fc1.parameters(), *model.fc2.parameters()], lr=0.1 * (lr_scale or 0.5))
    backbone = sgd([*model.conv.parameters(), *model.between.parameters()])
    for _ in range(3):
        images, labels = batches.take().data
        backbone.zero_grad()
        for rows in rounds:
            head.zero_grad()
            (nll(model, (images[rows], labels[rows])) * len(rows) / 7).backward()
            for parameter in head.param_groups[0]["params"]:
                parameter.grad *= 7 / len(rows)
            head.step()
        backbone.step()
    strategy = gt.OneWeirdTrick(exchange=exchange, update_every_round=True, head_lr_scale=lr_scale)
    weights = train(SIMULATED, strategy, task, 2, steps=3, batch=7)[0]["weights"]
    torch.testing.assert_close(weights, list(model.parameters()), rtol=0, atol=1e-12)


def test_ranks_share_dropout_masks_inside_head():
    outputs = []

    def model():
        dropout = nn.Dropout()
        dropout.register_forward_hook(lambda module, args, output: outputs.append(output.detach()))
        return SmallCNN(dropout)

    train(SIMULATED, gt.OneWeirdTrick(exchange="gather"), cnn_task(model), 2, steps=1, batch=14)
    assert torch.equal(*[output for output in outputs if len(output) == 14])


@pytest.mark.extended
def test_clipping_item_counts_and_resume():
    task = cnn_task(loss=lambda model, batch: (nll(model, batch), 3 * len(batch[1])), max_grad_norm=0.1)
    suite = ConformanceSuite(task=task, cluster=CLUSTER, workers=3, batch=8, steps=2, tolerance=1e-10)
    assert suite.check_matches_single_process(gt.OneWeirdTrick()).status == "passed"
    assert suite.check_resume(gt.OneWeirdTrick(update_every_round=True)).status == "passed"


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_training_and_replay_send_predicted_bytes(exchange):
    strategy = gt.OneWeirdTrick(exchange=exchange, update_every_round=exchange == "interleave")
    batch = 8
    result = ConformanceSuite(task=Digits(), cluster=CLUSTER, workers=3, batch=batch, steps=1).check_predicted_traffic(
        strategy
    )
    assert result.status == "passed", result.message
    trained, replayed = (
        run(SIMULATED, StepRunner(strategy, Digits(), 1, batch), 3, meta=meta) for meta in (False, True)
    )
    assert sent_per_step(trained, 1) == sent_per_step(replayed, 1)


@pytest.mark.parametrize("exchange", EXCHANGES)
@pytest.mark.parametrize(
    ("model", "widths", "backbone_parameters"),
    [
        ("alexnet", (9216, 4096, 4096, 1000), 2_469_696),
        ("vgg16", (25088, 4096, 4096, 1000), 14_714_688),
        ("resnet50", (2048, 1000), 23_508_032),
    ],
)
def test_bytes_on_eight_ranks_follow_formula(model, widths, backbone_parameters, exchange):
    cost = CostModel.of(gt.OneWeirdTrick(exchange=exchange)).step_cost(
        get_workload(model), Placement(CLUSTER, 8), 8 * 128
    )
    expected = 2 * 4 * 128 * sum(widths) * 7 + 2 * 4 * backbone_parameters * 7 / 8
    assert [traffic.nbytes for traffic in cost.sent] == pytest.approx([expected] * 8, rel=1e-4)


def test_interleaving_spreads_each_round_over_all_senders():
    def largest_transfer(exchange):
        log = run(SIMULATED, StepRunner(gt.OneWeirdTrick(exchange=exchange), Digits(), 1, 64), 4, meta=True).logs[1]
        return max(op.nbytes for op in log.ops if op.kind == "all_gather")

    assert largest_transfer("gather") == 4 * largest_transfer("interleave") == 4 * 16 * 512 * 3


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (cnn_task(lambda: SmallCNN(skip=True)), "chain"),
        (cnn_task(lambda: SmallCNN(nn.BatchNorm1d(8))), "chain"),
        (cnn_task(loss=lambda model, batch: nll(model, batch) + model.fc1.weight.norm()), "chain"),
        (cnn_task(loss=lambda model, batch: torch.rand(()) * nll(model, batch)), "random numbers"),
        (cnn_task(lambda: nn.Sequential(nn.Conv2d(1, 2, 4), nn.Flatten())), "nn.Linear"),
    ],
)
def test_unsuitable_task_is_rejected(task, reason):
    with pytest.raises(StrategyError, match=reason):
        gt.OneWeirdTrick().check_task(task, 2)


def test_head_can_start_after_skip_connection():
    task = cnn_task(lambda: SmallCNN(skip=True))
    weights = train(SIMULATED, gt.OneWeirdTrick(head_start="fc2"), task, 2, steps=2)[0]["weights"]
    torch.testing.assert_close(weights, plain_loop(task, steps=2, batch=8))


@pytest.mark.extended
def test_rounds_hide_transfers_and_interleaving_beats_broadcast_on_slow_links():
    def simulate(cluster, *exchanges):
        strategies = [gt.OneWeirdTrick(exchange=exchange) for exchange in exchanges]
        comparison = gt.compare(
            workload="vgg16", strategies=strategies, cluster=cluster, workers=8, batch=1024, steps=2, jobs=1
        )
        return [result.timing.step_time for result in comparison.results]

    gather, broadcast, interleave = simulate("pcie3", *EXCHANGES)
    assert 0.98 * gather < max(broadcast, interleave) < gather
    broadcast, interleave = simulate("ethernet-10g", "broadcast", "interleave")
    assert interleave < broadcast
