"""The search for changes that make a job fit, on a stand-in for the predictor in which each test says what fits."""

import math

import pytest

from geartrain.common.errors import StrategyError
from geartrain.core.framework import FrameworkSpec
from geartrain.simulator.cluster import LinkSpec
from geartrain.simulator.prediction import memory_remedy, settings
from geartrain.simulator.prediction.bottleneck_types import FitStep
from geartrain.simulator.prediction.memory_remedy import (
    accumulate_until_fit,
    can_use_8bit_optimizer,
    find_memory_remedies,
    larger_world_sizes,
    predict_path,
    required_accumulation_factor,
    shortest_path_to_fit,
    use_strategy,
)
from geartrain.simulator.prediction.prediction import fits_host_memory
from geartrain.simulator.prediction.settings import micro_batch_size
from geartrain.simulator.workload.spec import LoRASettings
from geartrain.strategies.model_parallel.fsdp import FSDP
from tests.simulator.prediction.toy_setup import (
    GIBI,
    MEBI,
    cluster,
    device,
    language_model,
    make_memory,
    make_prediction,
    make_spec,
    untraced_language_model,
)

PARAMETERS = 4 * MEBI
ROOMY = make_memory()
TIGHT = make_memory({"parameters": 100 * GIBI})  # only the upper end of its range is too much
NODES_OF_FOUR = cluster(per_node=4, inner=LinkSpec(bandwidth=1e9, latency=0.0))
RENTED = NODES_OF_FOUR.model_copy(update={"name": "h100"})
QLORA = {"tuning": "qlora", "lora": LoRASettings(quantizer="nf4")}


@pytest.fixture
def predictor(monkeypatch):
    """Return a function that sets the memory and the step time of every run, as functions of the run."""

    def install(memory, seconds=lambda spec: 1.0):
        def predict(spec):
            return make_prediction(spec, compute=seconds(spec), memory=[memory(spec)])

        monkeypatch.setattr(memory_remedy, "predict", predict)
        monkeypatch.setattr(settings, "get_workload", untraced_language_model)

    return install


def room_if(condition):
    return lambda spec: ROOMY if condition(spec) else TIGHT


def job(strategy="ddp", ranks=2, framework="transformers", recipe=None, **more):
    return make_spec(strategy, ranks, workload=language_model(**(recipe or {})), framework=framework, **more)


def options_to_fit(spec):
    remedy = shortest_path_to_fit(spec)
    return remedy.options if remedy else None


def is_checkpointed(spec):
    return getattr(spec.strategy, "activation_checkpoint", "none") == "full"


def is_sharded(spec):
    return spec.strategy.name.startswith(("fsdp", "zero"))


def has_fused_loss(spec):
    return "loss" in spec.framework_profile.fused


def offloads(spec):
    return getattr(spec.strategy, "cpu_offload", False)


@pytest.mark.parametrize(("ranks", "sizes"), [(1023, [1024, 2048, 4096]), (1024, [2048, 4096]), (4096, [])])
def test_larger_world_sizes_are_powers_of_two(ranks, sizes):
    assert larger_world_sizes(ranks) == sizes


@pytest.mark.parametrize(
    ("kinds", "limit", "factor"),
    [
        ({"parameters": 60, "activations": 100}, 100, 2.5),
        ({"parameters": 99, "activations": 100}, 100, 100),
        ({"parameters": 100, "activations": 100}, 100, math.inf),
        ({"parameters": 150, "activations": 100}, 100, math.inf),
        ({"parameters": 60}, 100, 0),
        ({"activations": 100}, None, math.inf),
    ],
)
def test_activations_must_shrink_into_what_the_rest_leaves(kinds, limit, factor):
    assert required_accumulation_factor(make_prediction(memory=[make_memory(kinds, limit)])) == factor


@pytest.mark.parametrize(
    ("recipe", "spare", "expected"),
    [
        ({}, 1, True),
        ({}, 0, False),
        ({"optimizer": "sgd"}, 1, False),
        ({"lora": LoRASettings()}, 1, False),
        ({"model_type": ""}, 1, False),
    ],
)
def test_8bit_adamw_needs_room_for_weights_gradients_and_its_state(recipe, spare, expected):
    memory = (2 + 2 + 2) * PARAMETERS + spare
    assert can_use_8bit_optimizer(language_model(**recipe), device(memory=memory)) is expected


@pytest.mark.parametrize(
    ("host_limit", "ranks", "is_rented", "most"),
    [(None, 1, True, 200), (800, 1, False, 800), (800, 1, True, 200), (800, 3, True, 600), (800, 8, True, 800)],
)
def test_host_memory_is_shared_on_a_rented_node_and_assumed_if_unknown(host_limit, ranks, is_rented, most):
    for on_host, expected in [(most, True), (most + 1, False)]:
        memory = make_memory(limit=100, host={"optimizer": on_host - 50, "gradients": 50}, host_limit=host_limit)
        prediction = make_prediction(make_spec(ranks=ranks, cluster=NODES_OF_FOUR), memory=[memory])
        assert fits_host_memory(prediction, is_rented) is expected


@pytest.mark.parametrize(("machines", "options"), [(NODES_OF_FOUR, {}), (RENTED, None)])
def test_remedy_must_fit_in_the_rented_share_of_the_host(predictor, machines, options):
    predictor(lambda spec: make_memory(host={"optimizer": 600}, host_limit=800))
    assert options_to_fit(make_spec("ddp", 2, cluster=machines)) == options


@pytest.mark.parametrize(
    ("strategy", "framework", "kept"),
    [
        ("ddp", None, {}),
        ("ddp", "transformers", {}),
        ("ddp", "torchtitan", {"framework": FrameworkSpec("torchtitan")}),
        ("megatron:microbatch_size=8", None, {"framework": FrameworkSpec("megatron")}),
        ("ddp:num_microbatches=2", None, {"micro_batch": 4, "batch": 32}),
        ("ddp:activation_checkpoint=full", None, {"gradient_checkpointing": True}),
        ("dear", None, {}),
    ],
)
def test_another_strategy_keeps_the_settings(strategy, framework, kept):
    assert use_strategy(make_spec(strategy, framework=framework), FSDP()) == {"strategies": FSDP(), **kept}


@pytest.mark.parametrize(
    ("spec", "options"),
    [
        (job(), {"strategies": "fsdp"}),
        (job(framework=None), {"strategies": "fsdp"}),
        (job(framework="deepspeed"), {"strategies": "zero3"}),
        (job(framework="nemo"), {"strategies": "zero1", "framework": "nemo"}),
        (job(framework=None, recipe={"trainer_can_shard": False}), {"strategies": "fsdp"}),
        (job(recipe={"trainer_can_shard": False, "model_type": ""}), None),
        (job(recipe={"optimizer": "adamw8bit", "model_type": ""}), None),
        (job(ranks=1, recipe={"model_type": ""}), None),
        (job("local_sgd", framework=None, recipe={"model_type": ""}), None),
    ],
)
def test_sharding_is_that_of_the_framework_where_it_is_possible(predictor, spec, options):
    predictor(room_if(is_sharded))
    assert options_to_fit(spec) == options


@pytest.mark.parametrize(
    ("local", "largest", "expected"),
    [(12, 5, 4), (12, 6, 6), (12, 1, 1), (2, 1, 1), (1024, 1, 1), (1025, 1, None), (1025, 2, 2)],
)
def test_micro_batch_is_the_largest_divisor_that_fits(predictor, local, largest, expected):
    predictor(room_if(lambda spec: micro_batch_size(spec) <= largest))
    options = options_to_fit(make_spec("ddp", ranks=2, batch=2 * local))
    assert options == ({"micro_batch": expected, "batch": 2 * local} if expected else None)


def test_contrastive_loss_gets_no_micro_batches(predictor):
    predictor(room_if(lambda spec: micro_batch_size(spec) == 1))
    assert options_to_fit(job(recipe={"is_contrastive": True, "model_type": ""})) is None


@pytest.mark.parametrize(
    ("framework", "can_checkpoint", "found"),
    [("transformers", True, True), ("transformers", False, False), (None, False, True)],
)
def test_checkpointing_is_suggested_unless_the_trainer_rejects_it(predictor, framework, can_checkpoint, found):
    predictor(room_if(is_checkpointed))
    spec = job(framework=framework, recipe={"trainer_can_checkpoint": can_checkpoint, "model_type": ""})
    assert options_to_fit(spec) == ({"gradient_checkpointing": True} if found else None)


@pytest.mark.parametrize(
    ("slow", "options"), [(is_checkpointed, {"fused_loss": True}), (has_fused_loss, {"gradient_checkpointing": True})]
)
def test_fewest_settings_win_and_then_the_fastest(predictor, slow, options):
    def seconds(spec):
        return 0.1 if is_sharded(spec) else 1.0 + slow(spec)

    predictor(room_if(lambda spec: is_checkpointed(spec) or has_fused_loss(spec)), seconds)
    assert [remedy.options for remedy in find_memory_remedies(job())] == [options]


def test_path_adds_one_setting_at_a_time_up_to_all(predictor):
    def missing(spec):
        return [is_sharded(spec), micro_batch_size(spec) <= 2, is_checkpointed(spec), has_fused_loss(spec)].count(False)

    predictor(lambda spec: make_memory({"parameters": 50 + 50 * missing(spec)}, 100), lambda spec: 5.0 - missing(spec))
    (remedy,) = find_memory_remedies(job())
    assert remedy.steps == (
        FitStep("batch 8 per device", 250, 260, "does not fit", 1.0),
        FitStep("with fsdp", 200, 208, "does not fit", 2.0),
        FitStep("and per_device_train_batch_size=2", 150, 156, "does not fit", 3.0),
        FitStep("and gradient_checkpointing=True", 100, 104, "tight", 4.0),
        FitStep("and use_liger_kernel=True", 50, 52, "fits", 5.0),
    )


def test_path_outside_the_trainer_has_plain_labels_and_later_changes_win(predictor):
    predictor(lambda spec: make_memory({"parameters": spec.batch}))
    changes = [{"strategies": FSDP(cpu_offload=True), "batch": 8}, {"micro_batch": 2, "batch": 4}]
    remedy = predict_path(make_spec("ddp"), changes)
    assert [(step.change, step.memory_required) for step in remedy.steps] == [
        ("batch 8 per device", 32),
        ("with fsdp and CPU offload", 8),
        ("and micro-batches of 2", 4),
    ]
    assert remedy.options == {"strategies": "fsdp:cpu_offload=true", "micro_batch": 2, "batch": 4}


COMPROMISES = [
    (lambda spec: spec.workload.recipe.optimizer == "adamw8bit", {"optimizer": "adamw8bit"}),
    (offloads, {"strategies": "zero3:cpu_offload=true", "framework": "deepspeed"}),
    (lambda spec: spec.workload.recipe.tuning == "lora", {"lora": True}),
    (lambda spec: spec.workload.recipe.tuning == "qlora", {"qlora": True}),
    (lambda spec: spec.workload.recipe.seq_len <= 1024, {"qlora": True, "seq_len": 1024, "batch": 1}),
    (lambda spec: spec.workload.recipe.seq_len <= 512, {"qlora": True, "seq_len": 512, "batch": 1}),
    (lambda spec: spec.workload.recipe.seq_len < 512, None),
]


@pytest.mark.parametrize("mildest", range(len(COMPROMISES)))
def test_mildest_compromise_that_fits_is_chosen(predictor, mildest):
    predictor(room_if(lambda spec: any(applies(spec) for applies, _ in COMPROMISES[mildest:])))
    assert options_to_fit(job(ranks=1, batch=1)) == COMPROMISES[mildest][1]


@pytest.mark.parametrize("recipe", [{"seq_len": 0}, {"model_type": ""}])
def test_only_language_models_get_compromises(predictor, recipe):
    predictor(room_if(lambda spec: spec.workload.recipe.lora))
    assert options_to_fit(job(recipe=recipe)) is None


def test_8bit_adamw_does_not_replace_another_optimizer(predictor):
    predictor(room_if(lambda spec: spec.workload.recipe.optimizer == "adamw8bit"))
    assert options_to_fit(job(ranks=1, batch=1, recipe={"optimizer": "sgd"})) is None


@pytest.mark.parametrize("spec", [job(ranks=1, batch=1, framework=None), job(ranks=1, batch=1, recipe=QLORA)])
def test_offloading_is_for_full_training_with_the_trainer(predictor, spec):
    predictor(room_if(offloads))
    assert options_to_fit(spec) is None


@pytest.mark.parametrize(("model_type", "kept"), [("llama", {"fused_loss": True}), ("gpt2", {})])
def test_offloading_keeps_a_fused_loss_that_deepspeed_has(predictor, model_type, kept):
    predictor(room_if(offloads))
    spec = job(framework="transformers:fused=loss", recipe={"model_type": model_type})
    assert options_to_fit(spec) == {"strategies": "zero3:cpu_offload=true", "framework": "deepspeed", **kept}


@pytest.mark.parametrize(
    ("bits", "options"), [(16.5, {"lora": True}), (16, {"qlora": True}), (4.5, {"qlora": True}), (4, None)]
)
def test_adapters_are_tried_only_if_the_frozen_weights_fit_on_all_devices(predictor, bits, options):
    predictor(room_if(lambda spec: spec.workload.recipe.lora))
    assert options_to_fit(job(cluster=cluster(memory=int(PARAMETERS * bits / 8 / 2)))) == options


def test_qlora_job_only_gets_shorter_sequences(predictor):
    predictor(room_if(lambda spec: spec.workload.recipe.tuning == "lora" or spec.workload.recipe.seq_len < 2048))
    assert options_to_fit(job(recipe=QLORA)) == {"seq_len": 1024, "batch": 16}


@pytest.mark.parametrize(
    ("framework", "change", "assumed"),
    [(None, {"lora": True}, "transformers"), ("nemo", {"lora": True}, "nemo"), (None, {"seq_len": 512}, "eager")],
)
def test_adapters_make_a_job_without_a_framework_a_trainer_job(predictor, framework, change, assumed):
    predictor(room_if(lambda spec: spec.framework_profile.name == assumed))
    assert predict_path(job(framework=framework), [change]).steps[1].verdict == "fits"


@pytest.mark.parametrize(("name", "more"), [("c", {"workers": 8}), ("h100", {"gpu": "8xh100"})])
def test_more_gpus_are_offered_after_a_compromise(predictor, name, more):
    predictor(room_if(lambda spec: spec.placement().num_workers >= 8 or spec.workload.recipe.lora))
    two_nodes = cluster().model_copy(
        update={"name": name, "nodes": (cluster().nodes[0].model_copy(update={"count": 2}),)}
    )
    remedies = find_memory_remedies(job(batch=10, cluster=two_nodes))
    assert [remedy.options for remedy in remedies] == [{"lora": True}, {**more, "strategies": "ddp", "batch": 16}]


def test_no_remedy_if_nothing_fits(predictor):
    predictor(lambda spec: TIGHT)
    assert find_memory_remedies(make_spec("ddp", ranks=2048, batch=2048)) == []


@pytest.mark.parametrize("error", [StrategyError("invalid"), ModuleNotFoundError("torch")])
def test_changes_that_cannot_be_predicted_are_skipped(predictor, error):
    def memory(spec):
        if spec.workload.recipe.tuning == "lora":
            raise error
        return ROOMY if spec.workload.recipe.lora else TIGHT

    predictor(memory)
    assert options_to_fit(job(ranks=1, batch=1)) == {"qlora": True}


def test_changes_that_need_a_simulation_are_skipped(predictor):
    predictor(room_if(lambda spec: micro_batch_size(spec) == 1))
    assert options_to_fit(make_spec("dpsgd")) is None
    assert accumulate_until_fit(make_spec("dpsgd")) is None


@pytest.mark.parametrize(
    ("strategy", "local", "room", "counts"),
    [
        ("ddp", 12, 14.5, [1]),
        ("ddp", 12, 12.5, [1, 2]),  # tight at first
        ("ddp", 12, 2.5, [1, 6]),  # 4.8 are needed, and 5 is no divisor
        ("parallel", 12, 12.5, [1, 2]),
        ("ddp", 12, 3, [1, 4, 6]),
        ("ddp:num_microbatches=2", 12, 2.5, [2, 6]),
        ("ddp", 12, 1.5, [1, 12]),
        ("ddp", 12, 0.5, [1, 12, None]),
        ("ddp", 2048, 1.5, [1, 1024, None]),
        ("abs_sgd:microbatch_size=4", 12, 2.5, [1, None]),
    ],
)
def test_accumulation_jumps_to_the_divisor_that_the_activations_need(predictor, strategy, local, room, counts):
    tried = []

    def memory(spec):
        tried.append(getattr(spec.strategy, "num_microbatches", None) or 1)
        return make_memory({"activations": 100 * micro_batch_size(spec)}, limit=int(100 * room))

    predictor(memory)
    prediction = accumulate_until_fit(make_spec(strategy, ranks=2, batch=2 * local))
    if prediction is None:
        assert [*tried, None] == counts
    else:
        assert tried == counts
        assert prediction.spec.strategy.num_microbatches == counts[-1]


def test_accumulation_gives_up_on_an_invalid_run():
    assert accumulate_until_fit(make_spec("single", ranks=2)) is None
