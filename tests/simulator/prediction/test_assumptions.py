"""A prediction states what it assumes and how far off it may be, and how to fit in memory."""

import functools
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.simulator.models import workloads
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction import assumptions
from geartrain.simulator.prediction.error_range import ErrorRange
from geartrain.simulator.workload.spec import LoRASettings, TrainingRecipe
from tests.simulator.prediction import toy_setup
from tests.simulator.prediction.toy_setup import cluster, kernel, language_model, make_spec, with_last_layer

LLAMA = "llama3-8b:num_layers=8,seq_len=4096"


def predict(**options):
    return gt.predict(**{"workload": LLAMA, "gpu": "h100", "workers": 2, "batch": 2, **options})


@pytest.mark.parametrize("workers", [2, [1, 2]])
def test_all_formats_state_assumptions_and_caveats(workers):
    workload = replace(get_workload(LLAMA), unmodeled_ops=("custom.scan",))
    result = predict(workload=workload, gpu="rtx-3090", workers=workers, framework="torchtitan")
    for text in (" ".join(result.details().split()), result.to_html()):
        assert "torchtitan, bf16 mixed precision with 16-bit parameters, fused attention, sequence length 4096" in text
        assert all(part in text for part in ("times the prediction", "borrows", "not modeled: custom.scan"))
    answer = result.as_json()["predictions"][0]
    assert (answer["assumptions"]["precision"], answer["verdict"]) == ("bf16_mixed", "does not fit")
    assert answer["step_time_range"][1] == answer["step_time"] * answer["accuracy"]["high"]


def test_unvalidated_compute_model_claims_no_error_range():
    step = predict(compute="constant:1 us", workers=1)[0]
    assert step.step_time_range is None and "not validated" in step.details()
    assert step.mfu is None  # these kernels would exceed the device's peak


def test_sharded_optimizer_does_not_give_superlinear_efficiency():
    assert predict(strategies="zero1", workers=8, batch=8, framework="nemo")[0].efficiency < 1


def test_mfu_counts_half_of_causal_attention():
    step, seq_len = predict(workers=1, batch=1)[0], 4096
    weights = step.spec.workload.num_parameters - 128_256 * 4096  # the embedding is a lookup
    flop = seq_len * (6 * weights + 6 * 8 * 4096 * seq_len)  # Megatron-LM's formula
    assert step.mfu == pytest.approx(flop / step.step_time / 989e12, rel=0.02)


def test_default_batch_suits_long_sequences():
    assert predict(batch=None, strategies="fsdp")[0].fits
    assert predict(batch=None, strategies="fsdp:num_microbatches=4")[0].spec.batch == 8


def test_one_full_gpu_has_full_efficiency_and_draws_its_own_power():
    step = predict(gpu="rtx-4090", workers=1)[0]
    assert (step.efficiency, step.energy / step.step_time) == pytest.approx((1, 450))


def test_moe_prediction_warns_of_its_larger_error():
    result = predict(workload="mixtral-8x7b:num_layers=1,seq_len=128,tuning=qlora", workers=1)
    answer = result.as_json()["predictions"][0]
    assert "experts" in answer["accuracy"]["causes"] and "quantize_experts" in answer["caveats"][-1]


@pytest.mark.extended
@pytest.mark.parametrize(("cluster", "dtype"), [("dgx-a100", "tf32"), ("dgx-v100", "fp32")])
def test_convolutions_of_a_task_use_tf32_where_the_gpu_has_it(cluster, dtype):
    workload = gt.Run(task="digits", cluster=cluster, workers=2).to_spec().workload
    kernels = [kernel for layer in workload.layers for kernel in layer.forward_kernels]
    assert {kernel.dtype for kernel in kernels if "convolution" in kernel.op} == {dtype}


def test_convolutions_default_to_tf32_where_the_gpu_has_it(monkeypatch):
    # Only the default's trace is shipped, and it may come from another release of PyTorch.
    monkeypatch.setattr(workloads, "load_shipped_trace", lambda *args, **kwargs: None)
    monkeypatch.setattr(workloads, "_build_workload", functools.cache(workloads._build_workload.__wrapped__))
    monkeypatch.setattr(workloads, "_cast_workload", functools.cache(workloads._cast_workload.__wrapped__))

    def step_time(options, cluster, strategy="fsdp"):
        run = gt.Run(workload=f"resnet18{options}", cluster=cluster, workers=2, batch=256, strategy=strategy)
        return run.predict().step_time

    assert step_time("", "dgx-a100") == pytest.approx(step_time(":dtype=tf32", "dgx-a100"), rel=0.01)
    assert step_time("", "dgx-a100") < 0.7 * step_time(":dtype=fp32", "dgx-a100")
    assert step_time("", "dgx-v100") == step_time(":dtype=fp32", "dgx-v100")
    mixed = "fsdp:param_dtype=bf16"
    assert step_time("", "dgx-a100", mixed) == step_time(":dtype=fp32", "dgx-a100", mixed)


@pytest.mark.parametrize(
    ("recipe", "parts"),
    [
        ({}, ["fp32", "SGD with momentum"]),
        ({"precision": "fp16_mixed", "optimizer": "lion"}, ["fp16 mixed precision", "lion"]),
        ({"attention": "explicit", "optimizer": "adamw8bit"}, ["fp32", "unfused attention", "8-bit AdamW"]),
        ({"model_options": {"image_size": 64}, "optimizer": "sgd"}, ["fp32", "image size 64", "SGD"]),
        ({"seq_len": 7, "model_options": {"image_size": 64}, "optimizer": "sgd"}, ["fp32", "sequence length 7", "SGD"]),
        ({"lora": LoRASettings(rank=8), "optimizer": "adam"}, ["fp32", "Adam", "LoRA of rank 8"]),
        (
            {"lora": LoRASettings(rank=4, quantizer="nf4", targets=("q", "v"), dropout=0.1, prepare_for_kbit=True)},
            ["fp32", "SGD with momentum", "QLoRA of rank 4 on q+v with dropout 0.1", "other weights in fp32"],
        ),
    ],
)
def test_settings_name_only_what_applies(recipe, parts):
    model = toy_setup.workload(recipe=TrainingRecipe(**recipe))
    assert assumptions.describe_training_settings(model).split(", ") == parts


@pytest.mark.parametrize(
    ("traced", "dtype", "stated"),
    [("fp32", "bf16", "bf16_mixed"), ("tf32", "fp16", "fp16_mixed"), ("fp8", "bf16", "fp8"), ("tf32", "fp32", "tf32")],
)
def test_precision_follows_a_cast_after_tracing(traced, dtype, stated):
    spec = make_spec(workload=toy_setup.workload(dtype=dtype, recipe=TrainingRecipe(precision=traced)))
    assert assumptions.assumptions_as_json(spec, None)["assumptions"]["precision"] == stated


def test_param_dtype_is_stated_as_mixed_precision():
    spec = make_spec("fsdp:param_dtype=bf16")
    assert "bf16 mixed precision" in assumptions.describe_assumptions(spec)
    assert assumptions.assumptions_as_json(spec, None)["assumptions"]["precision"] == "bf16_mixed"


@pytest.mark.parametrize(
    ("bounds", "text"),
    [(None, "5 s"), ((4, 6), "5 s (likely 4 to 6 s)"), ((4, 120), "5 s (likely 4 s to 2 min)")],
)
def test_interval_writes_a_shared_unit_once(bounds, text):
    def format_value(seconds):
        return f"{seconds} s" if seconds < 60 else f"{seconds // 60} min"

    assert assumptions.format_prediction_interval(5, bounds, format_value) == text


def attention(key_heads, op="aten._scaled_dot_product_flash_attention"):
    queries = ((0, 1), (8, 0), (16, 0))
    keys = ((0, 1), (key_heads, 0), (16, 0))
    return {"forward_kernels": (kernel(op, shapes=(queries, keys)),)}


EXPERTS = {"forward_kernels": (kernel("aten._grouped_mm"),)}
QLORA = LoRASettings(quantizer="nf4")
SPARSE = toy_setup.workload(sparse_gradient_modules=("table",))


@pytest.mark.parametrize(
    ("model", "run", "named"),
    [
        (language_model(), {}, None),
        (toy_setup.workload(unmodeled_ops=("a.b", "c.d")), {}, "a.b, c.d"),
        (language_model(omitted_part="its encoder"), {}, "its encoder"),
        (SPARSE, {}, "sparse gradients"),
        (SPARSE, {"strategy": "table_wise"}, None),
        (with_last_layer(language_model(lora=QLORA), **EXPERTS), {}, "quantize_experts"),
        (with_last_layer(language_model(lora=replace(QLORA, quantize_experts=True)), **EXPERTS), {}, None),
        (with_last_layer(language_model(lora=LoRASettings()), **EXPERTS), {}, None),
        (with_last_layer(language_model(), **EXPERTS), {}, None),
        (language_model(lora=QLORA), {}, None),
        (with_last_layer(language_model(), **attention(2)), {}, "cannot fuse"),
        (with_last_layer(language_model(), **attention(2)), {"cluster": cluster(flops={"bf16": 1e12})}, None),
        (with_last_layer(language_model(), **attention(8)), {}, None),
        (with_last_layer(language_model(), **attention(2, "aten.bmm")), {}, None),
        (with_last_layer(toy_setup.workload(), **attention(2)), {}, None),
    ],
)
def test_each_caveat_needs_all_its_conditions(model, run, named):
    caveats = assumptions.list_caveats(make_spec(workload=model, **run))
    assert [named in caveat for caveat in caveats] == [True] if named else caveats == []


@pytest.mark.parametrize(
    ("framework", "text"),
    [
        (None, "eager PyTorch"),
        ("transformers:fused=loss", "Hugging Face Trainer with a fused loss"),
        ("transformers:fused=loss:compile=true", "Hugging Face Trainer (fused=loss, compile=true)"),
    ],
)
def test_framework_is_stated_with_its_options(framework, text):
    assert assumptions.describe_assumptions(make_spec(framework=framework)) == f"{text}, fp32, SGD with momentum"


def test_accuracy_gives_the_range_and_then_any_causes():
    plain = assumptions.describe_accuracy(make_spec(), ErrorRange(0.8, 1.25, ()))
    widened = ErrorRange(0.8, 1.25, ("host",))
    assert "0.80 to 1.25" in plain
    assert assumptions.describe_accuracy(make_spec(), widened) == f"{plain}: {widened.describe_causes()}"
    assert assumptions.describe_accuracy(make_spec(), None).startswith("unknown")


def test_json_has_each_setting_or_none():
    model = language_model(attention="fused", tuning="qlora", lora=QLORA, model_options={"image_size": 64})
    spec = make_spec(workload=replace(model, unmodeled_ops=("a.b",)), framework="transformers")
    data = assumptions.assumptions_as_json(spec, ErrorRange(0.8, 1.25, ("host",)))
    assert data["assumptions"].pop("lora")["quantizer"] == "nf4"
    assert data["assumptions"] == {
        "precision": "bf16",
        "casts_parameters": False,
        "attention": "fused",
        "seq_len": 2048,
        "image_size": 64,
        "batch": 32,
        "optimizer": "adamw",
        "tuning": "qlora",
        "framework": "transformers",
    }
    assert data["accuracy"] == {"low": 0.8, "high": 1.25, "causes": ("host",)}
    assert data["unmodeled_ops"] == ["a.b"]
    plain = assumptions.assumptions_as_json(make_spec(), None)
    assert [plain["assumptions"][key] for key in ("attention", "seq_len", "image_size", "lora")] == [None] * 4
    assert plain["accuracy"] is None
