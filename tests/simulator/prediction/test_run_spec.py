"""How a run's framework, strategy and cluster combine."""

from dataclasses import replace

import pytest

from geartrain.common.errors import StrategyError, TaskError
from geartrain.strategies import parse
from tests.simulator.prediction.toy_setup import (
    cluster,
    gpu_cluster,
    language_model,
    make_spec,
    mixed_cluster,
    workload_in_blocks,
)


def as_run(strategy, framework, **more):
    spec = make_spec(strategy, framework=framework, **more)
    return spec.strategy_for_framework(spec.placement(), spec.compute_model)


@pytest.mark.parametrize(
    ("strategy", "framework", "assumed"),
    [("ddp", None, "eager"), ("megatron", None, "megatron"), ("megatron", "nemo:compile=true", "nemo:compile=true")],
)
def test_framework_of_the_run_precedes_that_of_the_strategy(strategy, framework, assumed):
    assert str(make_spec(strategy, framework=framework).assumed_framework) == assumed


@pytest.mark.parametrize(
    ("framework", "attention", "kernel"),
    [
        ("transformers", "auto", "fastest"),
        ("deepspeed", "padded", "fastest"),
        ("transformers", "fused", "flash2"),
        ("transformers:attention_kernel=flash1", "auto", "flash1"),
        ("eager", "auto", "flash2"),
    ],
)
def test_only_the_trainer_lets_sdpa_choose_the_attention_kernel(framework, attention, kernel):
    model = language_model(model_options={"attention": attention})
    spec = make_spec(workload=model, cluster=mixed_cluster(gpu_cluster(), cluster()), framework=framework)
    assert spec.framework_compute_model.attention_kernel == kernel


@pytest.mark.parametrize(
    ("strategy", "framework", "expected"),
    [
        ("dear", None, "dear"),
        ("dear", "eager:time_scale=2", "dear"),
        ("parallel:framework=nemo", None, "parallel:framework=nemo"),
        ("parallel:framework=nemo", "torchtitan", "parallel:framework=torchtitan"),
        ("megatron", "nemo", "megatron:framework=nemo"),
        ("single", "nemo", "parallel:num_microbatches=1,framework=nemo"),
        ("ddp:num_microbatches=2", "nemo", "parallel:num_microbatches=2,framework=nemo"),
        (
            "ddp:activation_checkpoint=full",
            "nemo",
            "parallel:num_microbatches=1,activation_checkpoint=full,framework=nemo",
        ),
    ],
)
def test_other_frameworks_run_a_strategy_as_a_layout(strategy, framework, expected):
    assert as_run(strategy, framework, ranks=1) == parse(expected)


def test_preset_becomes_its_layout():
    assert as_run("fsdp", "torchtitan") == replace(parse("fsdp").parallel(4), framework="torchtitan")


@pytest.mark.parametrize(("options", "split_points"), [("", None), (":split_points=l1", "l1")])
def test_framework_splits_a_pipeline_unless_the_user_has(options, split_points):
    layout = as_run(f"pipeline{options}", "torchtitan", ranks=2, workload=workload_in_blocks())
    assert (layout.pp, layout.split_points) == (2, split_points)


@pytest.mark.parametrize("strategy", ["dear", "ddp:overlap=false"])
def test_other_frameworks_lack_the_strategies_of_geartrain(strategy):
    with pytest.raises(StrategyError, match="own worker"):
        as_run(strategy, "torchtitan")


def test_placements_differ_by_cluster_workers_and_services():
    machines = cluster()
    runs = [("ddp", 2), ("ddp", 3), ("parameter_server:servers=2", 2)]
    placements = [make_spec(strategy, ranks, cluster=machines).placement() for strategy, ranks in runs]
    assert [(placement.num_workers, placement.num_ranks) for placement in placements] == [(2, 2), (3, 3), (2, 4)]
    assert make_spec("dear", 2, cluster=machines).placement() is placements[0]
    assert make_spec("ddp", 2, cluster=cluster(rate=1.0)).placement() is not placements[0]


@pytest.mark.parametrize(
    ("split", "batch", "text"),
    [("even", 8, "4"), ("even", 9, "4"), ("speed", 4, "1 to 3"), ("speed", 16, "4 to 12")],
)
def test_local_batch_is_a_range_only_beyond_a_remainder(split, batch, text):
    machines = mixed_cluster(cluster(flops={"fp32": 3e12}), cluster()).model_copy(update={"batch_split": split})
    assert make_spec(ranks=2, batch=batch, cluster=machines).local_batch_text == f"{text} sample(s)"


@pytest.mark.parametrize("ranks", [1, 4])
def test_placement_needs_a_sample_for_each_worker(ranks):
    spec = make_spec(ranks=ranks, batch=ranks)
    assert spec.placement().num_workers == ranks
    with pytest.raises(TaskError):
        replace(spec, batch=ranks - 1).placement()
