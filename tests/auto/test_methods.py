"""On a fixed cluster, `auto` also considers the exact strategies of the papers."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import methods
from geartrain.auto.choice import choose, parse_choice
from geartrain.common.errors import StrategyError
from geartrain.papers.stanza.method import Stanza
from geartrain.simulator.costs.model import CostModel
from tests.auto.jobs import FAST, job_of, make_task, plain_loop, with_server
from tests.tiers import slow

LINK = cpu_cluster(1, "100 Mbit/s", "20 us")
BATCH = 48
IMAGES = torch.randn(192, 1, 32, 32, generator=torch.Generator().manual_seed(0))


def cnn(norm=nn.Identity):
    """The convolutions have most of the compute, and the dense layers most of the parameters."""
    return nn.Sequential(
        nn.Sequential(nn.Conv2d(1, 16, 5, padding=2), norm(16), nn.Tanh()),
        nn.Sequential(nn.Conv2d(16, 16, 5, padding=2), nn.Tanh(), nn.AvgPool2d(16), nn.Flatten()),
        nn.Sequential(nn.Linear(64, 512), nn.Tanh()),
        nn.Sequential(nn.Linear(512, 512), nn.Tanh()),
        nn.Linear(512, 4),
    )


def cnn_task(model=cnn, **options):
    return make_task(model, IMAGES, **options)


def cnn_job(task=None, cluster=LINK, **options):
    return job_of(cluster, task or cnn_task(), batch=BATCH, workers=4, exact=True, **options)


@pytest.fixture
def only(monkeypatch):
    def restrict(name):
        (method,) = (method for method in methods.exact_methods() if method.name == name)
        monkeypatch.setattr(methods, "exact_methods", lambda: (method,))
        return type(method)

    return restrict


def test_methods_are_found_by_their_declarations():
    names = {method.name for method in methods.exact_methods()}
    assert names >= {"stanza", "spp", "one_weird_trick", "dear", "paro", "table_wise"}
    # They are inexact, or need servers, a switch, a graph or a simulation.
    assert not names & {"auto", "diloco", "parameter_server", "switchml", "distgnn", "inter_op"}


@pytest.mark.extended
def test_vgg_on_ethernet_is_as_fast_as_with_stanza():
    job = {"cluster": "ethernet-10g", "workers": 4, "batch": 128}
    auto, stanza = gt.predict("vgg16", strategies=["auto:exact=true", "stanza"], **job)
    assert auto.step_time <= 1.1 * stanza.step_time
    assert type(auto.choice.strategy).paper.title in auto.choice.lines["Paper"]


@pytest.mark.extended
@pytest.mark.parametrize("name", [slow("stanza"), "spp", slow("one_weird_trick")])
def test_chosen_method_trains_evaluates_and_resumes_like_a_plain_loop(name, only, tmp_path):
    only(name)
    task = cnn_task(eval_data=TensorDataset(IMAGES[:8], torch.arange(8) % 4))
    options = {"strategy": "auto:exact=true", "engine": "simulated", "cluster": LINK, "workers": 4, "batch": BATCH}
    first = gt.train(task, **options, steps=1, out=tmp_path)
    assert parse_choice(first.chosen).name == name
    resumed = gt.train(task, **options, steps=2, out=tmp_path, resume=True)
    assert resumed.chosen == first.chosen
    torch.testing.assert_close(resumed.model.state_dict(), plain_loop(task, BATCH, 2))
    alone = gt.train(task, strategy="single", engine="simulated", workers=1, batch=BATCH, steps=2)
    assert resumed.quality.metrics == pytest.approx(alone.quality.metrics, rel=1e-4)


@pytest.mark.extended
def test_batch_norm_private_data_and_changing_nodes_rule_out_a_pipeline(only):
    method = only("stanza")
    assert choose(cnn_job()).method is method
    assert choose(cnn_job(cnn_task(lambda: cnn(nn.BatchNorm2d)))).method is None
    assert choose(cnn_job(cnn_task(local_data=True))).method is None
    assert choose(cnn_job(cnn_task(coupled_loss=True))).method is None
    assert choose(cnn_job(allows_splitting=False)).method is None
    assert choose(cnn_job(cluster=with_server(LINK))).method is None


@pytest.mark.extended
def test_method_that_refuses_the_task_is_left_out(only):
    only("one_weird_trick")
    assert choose(cnn_job()).method is not None
    factored = cnn_task(optimizer=lambda model: torch.optim.Adafactor(model.parameters()))
    assert choose(cnn_job(factored)).method is None


@pytest.mark.extended
@pytest.mark.preflight
def test_method_that_fails_in_the_preflight_check_is_left_out(only, monkeypatch):
    def fail(self, ctx, task):
        raise StrategyError("it cannot train this model")

    only("stanza")
    monkeypatch.setattr(Stanza, "bind", fail)
    result = gt.train(
        cnn_task(), strategy="auto:exact=true", engine="simulated", cluster=LINK, workers=4, batch=BATCH, steps=1
    )
    assert "Paper" not in result.choice


def test_nothing_is_searched_if_the_links_are_fast(monkeypatch):
    monkeypatch.delattr(methods, "exact_methods")
    assert choose(job_of(FAST)).strategy == gt.DDP()


@pytest.mark.extended
def test_declared_work_stays_within_the_budget(monkeypatch):
    planned = []

    def record(spec, placement, compute_model):
        planned.append(CostModel.of(spec.strategy).planning_seconds(spec.workload, spec.ranks))
        raise StrategyError("only the work is counted")

    (ddp,) = gt.predict("vgg16", cluster="ethernet-10g", workers=32)
    job = replace(job_of(LINK), workload=ddp.spec.workload, placement=ddp.spec.placement(), task=None, batch=1024)
    search = methods.CandidateSearch(job, job.all_ranks, ddp.spec.cluster)
    assert search.plain.fits
    monkeypatch.setattr(type(ddp.spec), "resolve_strategy", record)
    methods.MethodSearch(job, time_to_beat=1.0, replicated=None).best([search])
    assert 0 < sum(planned) <= methods.PLANNER_SECONDS


@pytest.mark.parametrize(
    "text",
    [
        "dear:aggregator=mine.py:Mine",
        "dear:codec=os:Codec",
        "dear:codec=int4",
        "parallel:replicate=x.toml",
        "parallel:framework=x.toml",
        "parameter_server",
    ],
)
def test_an_earlier_method_cannot_name_code_or_be_inexact(text):
    with pytest.raises(StrategyError, match="cannot continue"):
        parse_choice(text)
