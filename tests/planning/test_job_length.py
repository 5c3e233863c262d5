"""The length of a job from examples, epochs or a dataset, for text, image and speech models."""

import json
import math

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.simulator.models.workloads import get_workload

ONE_GPU = {"gpu": "a100", "workers": 1, "batch": 8, "framework": "transformers"}
GPT2 = "gpt2:num_layers=1,seq_len=128"
LAYERS = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
WHISPER = {"d_model": 48, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 64, "decoder_ffn_dim": 64}


def write_config(folder, model_type, **values):
    (folder / "config.json").write_text(json.dumps({"model_type": model_type, **values}))
    return f"hf:{folder}"


def write_records(folder, records):
    path = folder / "data.jsonl"
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"workload": "alexnet", "examples": "10k", "epochs": 2.5}, 25_000),
        ({"workload": "alexnet", "examples": "200,000"}, 200_000),
        ({"workload": GPT2, "examples": 1000, "epochs": 3}, 3000),
        ({"workload": GPT2, "tokens": 128_000, "epochs": 3}, 3000),
    ],
)
def test_steps_cover_all_epochs(options, samples):
    assert gt.plan(**options, **ONE_GPU).job.num_steps == math.ceil(samples / 8)


def test_task_knows_its_number_of_examples():
    task = gt.Task(
        model=lambda: torch.nn.Linear(4, 4),
        train_data=torch.utils.data.TensorDataset(torch.zeros(80, 4), torch.zeros(80, 4)),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1),
    )
    assert gt.plan(task=task, epochs=3, **ONE_GPU).job.num_steps == 30


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"tokens": "1B", "examples": 5}, "examples"),
        ({"epochs": 3}, "examples"),
        ({"examples": "1,5M"}, "examples"),
        ({"examples": 5, "max_time": "1:30"}, "max_time"),
        ({"budget": 10}, "examples"),
        ({"workload": "alexnet", "tokens": "1B"}, "examples"),
        ({"workload": "alexnet", "data": "a.jsonl"}, "examples"),
        ({"examples": 5, "epochs": 0}, "epochs"),
        ({"examples": 5, "budget": "lots"}, "budget"),
        ({"examples": 5, "budget": 10, "gpu": "mi300x"}, "price"),
    ],
)
def test_invalid_length_is_rejected(options, named):
    with pytest.raises(ConfigurationError) as caught:
        gt.plan(**{"workload": GPT2, **ONE_GPU, **options})
    assert named in [option.name for option in caught.value.options if isinstance(option, Option)]


@pytest.mark.extended
def test_dataset_is_counted_with_the_tokenizer_and_packed(tmp_path):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<end>", *"abcdefg"]
    backend = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, "a"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>").save_pretrained(tmp_path)
    workload = write_config(tmp_path, "llama", **LAYERS, vocab_size=64, max_position_embeddings=8192)
    # With the end token, ten examples have 1,500 tokens and ten have 500: they pair up in sequences of 2,048.
    data = write_records(tmp_path, [{"text": "b " * length} for length in (1499, 499) * 10])

    job = gt.plan(workload=workload, data=data, epochs=4, **ONE_GPU).job
    assert (job.seq_len, job.length.samples, job.num_steps) == (2048, 10, 5)
    assert job.length.is_packed
    assert job.error_range == job.plan.best.analytical.error_range
    given = gt.plan(workload=f"{workload}:seq_len=4096", data=data, **ONE_GPU).job
    assert (given.seq_len, given.length.samples) == (4096, 5)


@pytest.mark.extended
@pytest.mark.parametrize("model_type", ["llama", "qwen2", "gpt2"])
def test_without_a_tokenizer_tokens_are_estimated_and_the_range_widens(model_type, tmp_path):
    workload = write_config(tmp_path, model_type, **LAYERS, num_key_value_heads=2) + ":seq_len=1024"
    turns = [{"role": "user", "content": "abc " * 100}, {"role": "assistant", "content": "abc " * 140}]
    job = gt.plan(workload=workload, data=write_records(tmp_path, [{"messages": turns}] * 40), **ONE_GPU).job
    assert job.length.samples == 10
    step = job.plan.best.analytical.error_range
    assert job.error_range.low < step.low and job.error_range.high > step.high


@pytest.mark.extended
def test_without_a_tokenizer_each_digit_counts_as_a_token(tmp_path):
    workload = write_config(tmp_path, "llama", **LAYERS, num_key_value_heads=2) + ":seq_len=1024"
    data = write_records(tmp_path, [{"text": "0123456789" * 100}] * 40)
    assert gt.plan(workload=workload, data=data, **ONE_GPU).job.length.samples == 40


@pytest.mark.extended
def test_without_a_tokenizer_tools_and_reasoning_are_counted(tmp_path):
    workload = write_config(tmp_path, "llama", **LAYERS, num_key_value_heads=2) + ":seq_len=1024"
    # Two records would share a sequence if any of the three long parts were left out.
    text = "abc " * 180
    tool = {"type": "function", "function": {"name": "f", "description": text}}
    call = {"type": "function", "function": {"name": "f", "arguments": {"query": text}}}
    answer = {"role": "assistant", "content": "abc", "reasoning_content": text, "tool_calls": [call]}
    record = {"tools": [tool], "messages": [{"role": "user", "content": "abc"}, answer]}
    assert gt.plan(workload=workload, data=write_records(tmp_path, [record] * 8), **ONE_GPU).job.length.samples == 8


def counted_forward_flop(model, **inputs):
    """Return the FLOPs of the linear layers and convolutions, as PyTorch's own counter finds them."""
    from torch.utils.flop_counter import FlopCounterMode

    with FlopCounterMode(display=False) as counter:
        model(**inputs)
    counts = counter.get_flop_counts()["Global"]
    return sum(flop for op, flop in counts.items() if str(op) in ("aten.mm", "aten.addmm", "aten.convolution"))


def traced_forward_flop(workload):
    kernels = [kernel for layer in workload.layers for kernel in layer.forward_kernels]
    ops = ("aten.mm.default", "aten.addmm.default", "aten.convolution.default")
    return sum(kernel.count * sum(kernel.flop) for kernel in kernels if kernel.op in ops)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model_type", "values", "class_name", "shapes"),
    [
        ("vit", LAYERS, "ViTModel", {"pixel_values": (3, 224, 224)}),
        ("wav2vec2", {**LAYERS, "conv_dim": [8] * 7, "layerdrop": 0.0}, "Wav2Vec2Model", {"input_values": (160_000,)}),
        (
            "segformer",
            {"depths": [1] * 4, "architectures": ["SegformerForSemanticSegmentation"]},
            "SegformerForSemanticSegmentation",
            {"pixel_values": (3, 224, 224)},
        ),
        (
            "glpn",
            {"depths": [1] * 4, "architectures": ["GLPNForDepthEstimation"]},
            "GLPNForDepthEstimation",
            {"pixel_values": (3, 224, 224)},
        ),
        (
            "clip",
            {"text_config": LAYERS, "vision_config": LAYERS},
            "CLIPModel",
            {"pixel_values": (3, 224, 224), "input_ids": (77,)},
        ),
        (
            "siglip",
            {"text_config": LAYERS, "vision_config": LAYERS},
            "SiglipModel",
            {"pixel_values": (3, 224, 224), "input_ids": (64,)},
        ),
        (
            "whisper",
            WHISPER,
            "WhisperForConditionalGeneration",
            {"input_features": (80, 3000), "decoder_input_ids": (128,)},
        ),
    ],
)
def test_image_and_speech_models_are_planned_whole_and_by_samples(model_type, values, class_name, shapes, tmp_path):
    import transformers

    job = gt.plan(workload=write_config(tmp_path, model_type, **values), examples=800, epochs=2, **ONE_GPU).job
    assert (job.work_unit, job.num_steps) == ("samples", 200)

    model = getattr(transformers, class_name)(transformers.AutoConfig.for_model(model_type, **values))
    inputs = {}
    for name, shape in shapes.items():
        inputs[name] = torch.zeros(1, *shape, dtype=torch.long if name.endswith("ids") else torch.float32)
    expected = counted_forward_flop(model, **inputs)
    assert traced_forward_flop(job.plan.request.workload) == pytest.approx(expected, rel=0.01)


@pytest.mark.extended
def test_trainer_gets_only_the_layouts_that_the_model_supports(tmp_path):
    workload = write_config(tmp_path, "resnet", depths=[1], hidden_sizes=[64])
    plan = gt.plan(workload=workload, gpu="a100", workers=2, batch=8, emit="accelerate").plan
    assert [candidate.layout.dp_shard for candidate in (plan.best, *plan.runners_up)] == [1]
    assert plan.request.layout_space.checkpoints == ("none",)


@pytest.mark.extended
def test_contrastive_batch_gets_more_gpus_instead_of_microbatches(tmp_path):
    workload = write_config(tmp_path, "clip", text_config=LAYERS, vision_config=LAYERS)
    best = gt.plan(workload=workload, gpu="a10", batch=2**16, examples="1M", framework="transformers").plan.best
    assert best.ranks > 1 and best.layout.num_microbatches == 1


@pytest.mark.newest_torch
@pytest.mark.parametrize(("name", "size"), [("resnet18", 224), ("vit_tiny_patch16_224", 160)])
def test_timm_model_is_planned_by_samples(name, size):
    timm = pytest.importorskip("timm")
    job = gt.plan(workload=f"timm:{name}", image_size=size, examples=800, **ONE_GPU).job
    assert (job.work_unit, job.num_steps) == ("samples", 100)

    model = timm.create_model(name, **({"img_size": size} if "vit" in name else {}))
    expected = counted_forward_flop(model, x=torch.zeros(1, 3, size, size))
    assert traced_forward_flop(job.plan.request.workload) == pytest.approx(expected, rel=0.01)
    with pytest.raises(UnknownNameError):
        get_workload(f"timm:hf-hub:timm/{name}")
