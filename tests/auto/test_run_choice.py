"""`auto` in `train`, `compare` and `predict`, and the hint of `ddp`."""

from pydoc_data.topics import topics

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import rule
from geartrain.auto import run_choice as auto_choice
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.preflight import PreflightCheck
from tests.auto.jobs import FAST, SLOW, UNEQUAL, make_task, with_device, with_memory

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def no_trial(monkeypatch):
    monkeypatch.setattr(PreflightCheck, "findings", lambda self: [])


def train(strategy, cluster, steps=16, task=None, **options):
    options = {"engine": "simulated", "workers": 2, "batch": 256, **options}
    return gt.train(task or make_task(), strategy=strategy, cluster=cluster, steps=steps, **options)


def weights(result):
    return nn.utils.parameters_to_vector(result.model.parameters())


def test_a_resumed_run_keeps_the_choice_on_other_links(tmp_path):
    task = make_task(partition="sorted")  # so that all nodes train
    first = train("auto", SLOW, task=task, out=tmp_path)
    assert first.setup.effect != "exact"
    resumed = train("auto", FAST, steps=18, task=task, out=tmp_path, resume=True)
    assert resumed.chosen == first.chosen
    assert resumed.forecast == first.forecast
    assert torch.equal(weights(resumed), weights(train(first.chosen, FAST, steps=18, task=task)))
    with pytest.raises(StrategyError, match="exact"):
        train("auto:exact=true", FAST, steps=20, task=task, out=tmp_path, resume=True)


def test_look_ahead_hides_a_thin_link_and_keeps_the_loss():
    """A small language model on four nodes, whose link carries 11 bits per weight in a step."""
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    rows = (torch.tensor(list(text)) - 32).clamp(0, 95).unfold(0, 7, 7)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]

    def task(steps):
        return gt.Task(
            model=lambda: nn.Sequential(
                nn.Embedding(96, 16), nn.Flatten(), nn.Linear(96, 128), nn.ReLU(), nn.Linear(128, 96)
            ),
            train_data=TensorDataset(rows[6000:]),
            eval_data=TensorDataset(rows[:6000]),
            eval_batch_size=2000,
            loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0][:, :6]), batch[0][:, 6]),
            optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.02),
            lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps),
        )

    cluster = with_device(cpu_cluster(1, "0.6 Mbit/s", "40 ms"), flops={"fp32": "0.02 GFLOP/s"})
    result = train("auto", cluster, steps=160, task=task(160), workers=4)
    shorter = train("single", cluster, steps=144, task=task(144), workers=1)
    assert result.chosen == str(rule.LOOK_AHEAD)
    assert result.quality.metrics["loss"] <= shorter.quality.metrics["loss"]
    # The first 60 steps wait for the link, and tensors with dead units need more bits than the forecast assumes.
    assert result.timing.step_time <= 1.15 * result.forecast.step_time <= shorter.timing.step_time / 2.3


def test_unequal_hosts_get_shares_which_a_resumed_run_keeps(tmp_path):
    result = train("auto", UNEQUAL, steps=3, out=tmp_path)
    plain = train("ddp", UNEQUAL, steps=3)
    assert result.choice["Batch"] == "192 and 64 samples"
    assert result.timing.step_time < 0.7 * plain.timing.step_time
    torch.testing.assert_close(weights(result), weights(plain))
    assert not any("auto" in note for note in plain.notes)  # it waits for a host, not for a link
    assert any("192 + 64" in note for note in train("auto", FAST, steps=4, out=tmp_path, resume=True).notes)


@pytest.mark.parametrize(
    "event",
    [{"node": "machine-1", "action": "slows to 0.2 for 1 h"}, {"link": "machine-1", "action": "bandwidth 1 Mbit/s"}],
)
def test_a_fixed_cluster_keeps_its_choice_and_its_shares_when_it_slows_down(event):
    cluster = cpu_cluster(1, "1000 Gbit/s", "0 us", events=[{"at": "1 us", **event}])
    result = train("auto", cluster, steps=24)
    by_hand = train(result.chosen, cluster, steps=24)
    assert result.timing.training_time == pytest.approx(by_hand.timing.training_time)
    assert torch.equal(weights(result), weights(by_hand))


def test_a_model_that_does_not_fit_is_split():
    def deep_mlp():
        layers = [nn.Sequential(nn.Tanh(), nn.Linear(512, 512)) for _ in range(8)]
        return nn.Sequential(nn.Linear(64, 512), *layers, nn.Linear(512, 4))

    options = {"steps": 2, "task": make_task(deep_mlp), "workers": 4, "batch": 16}
    result = train("auto", with_memory(FAST, "18 MiB"), **options)
    assert gt.strategies.parse(result.chosen).splits_model
    torch.testing.assert_close(weights(result), weights(train("ddp", FAST, **options)))


def test_a_task_without_a_trace_is_timed(monkeypatch):
    monkeypatch.setattr("geartrain.simulator.runs.backend.task_workload_if_traceable", lambda task: None)
    assert train("auto", UNEQUAL, steps=2).choice["Batch"] == "192 and 64 samples"
    assert train("auto", SLOW, steps=2).chosen == "single"


def test_ddp_hints_once_in_train_and_never_in_compare():
    assert sum("auto" in note for note in train("ddp", SLOW).notes) == 1

    options = {"task": make_task(), "strategies": "ddp,auto", "cluster": SLOW, "workers": 2, "steps": 16, "jobs": 1}
    plain, automatic = gt.compare(**options).results
    assert not any("auto" in note for note in plain.notes)
    assert automatic.setup.strategy == "auto" and automatic.chosen == "single"
    assert automatic.timing.step_time < plain.timing.step_time / 3
    assert abs(automatic.timing.analytical_model_error) < 0.1


def test_a_prediction_is_that_of_the_choice():
    def predict(strategy, cluster, workers=2, **options):
        return gt.Run(
            workload="alexnet", cluster=cluster, strategy=strategy, workers=workers, batch=64, **options
        ).predict()

    automatic = predict("auto", SLOW)
    (chosen,) = [note.removeprefix("auto chose ") for note in automatic.notes if note.startswith("auto chose")]
    assert automatic.step_time == predict(chosen, SLOW, workers=automatic.choice.forecast.workers).step_time
    assert predict("auto", UNEQUAL).step_time == predict("ddp", UNEQUAL, batch_split="speed").step_time


@pytest.mark.slow
@pytest.mark.multi
def test_real_processes_measure_unless_the_run_is_short(monkeypatch):
    options = {"engine": "real", "steps": 10, "task": "digits", "batch": 32}
    assert "Measured" not in train("auto", "local", **options).choice
    monkeypatch.setattr(auto_choice, "_MIN_SECONDS_TO_MEASURE", 0)
    assert "Measured" in train("auto", "local", **options).choice


@pytest.mark.slow
@pytest.mark.emu
def test_an_emulated_run_chooses_for_its_links():
    result = train("auto", SLOW, engine="emulated", task="digits", batch=32)
    assert "Measured" in result.choice
    assert result.chosen == "single"
