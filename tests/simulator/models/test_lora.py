"""Tests of LoRA, QLoRA and losses without logits, against PEFT where it runs without a GPU."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.simulator.models.workloads import get_workload

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

SIZES = {
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 1024,
}
LLAMA = "llama3-8b:num_layers=2,vocab_size=1024,seq_len=512"


def predict_memory(workload, batch=1, workers=1, **settings):
    return gt.Run(workload=workload, cluster="dgx-h100", workers=workers, batch=batch, **settings).predict().memory[0]


def hf_name(tmp_path, model_type, **values):
    path = tmp_path / "config.json"
    path.write_text(json.dumps({"model_type": model_type, **SIZES, **values}))
    return f"hf:{path}"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model_type", "targets"),
    [("llama", "all-linear"), ("llama", "q_proj+v_proj"), ("mixtral", "q_proj+o_proj"), ("mixtral", "all-linear")],
)
def test_lora_trains_as_many_parameters_as_peft(tmp_path, model_type, targets):
    config = transformers.AutoConfig.for_model(model_type, **SIZES)
    modules = targets if targets == "all-linear" else targets.split("+")
    model = transformers.AutoModelForCausalLM.from_config(config)
    total = sum(parameter.numel() for parameter in model.parameters())
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules=modules))
    trained = [p for p in model.parameters() if p.requires_grad]
    workload = get_workload(f"{hf_name(tmp_path, model_type)}:tuning=lora,lora_rank=8,lora_targets={targets},seq_len=8")
    assert (workload.num_parameters, workload.frozen_bytes) == (sum(p.numel() for p in trained), 2 * total)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("saved", "is_tied", "tuning"),
    [("embed_tokens+lm_head", False, "qlora"), ("embed_tokens+lm_head", True, "lora"), ("norm+o_proj", False, "lora")],
)
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
def test_modules_to_save_train_as_many_parameters_as_in_peft(tmp_path, saved, is_tied, tuning):
    values = {"tie_word_embeddings": is_tied, "num_hidden_layers": 5}  # some of the layers are not traced
    model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model("llama", **SIZES | values))
    model = peft.get_peft_model(
        model, peft.LoraConfig(r=16, target_modules="all-linear", modules_to_save=saved.split("+"))
    )
    trained, total = model.get_nb_trainable_parameters()
    workload = get_workload(f"{hf_name(tmp_path, 'llama', **values)}:tuning={tuning},modules_to_save={saved},seq_len=8")
    assert workload.num_parameters == trained
    assert sum(parameter.numel for parameter in workload.frozen_parameters) == total - trained


@pytest.mark.parametrize(("dtype", "element_size"), [("bf16", 2), ("bf16_mixed", 4)])
def test_adapters_multiply_in_16_bits_however_they_are_stored(dtype, element_size):
    workload = get_workload(f"llama3.2-1b:tuning=lora,dtype={dtype}")
    matmuls = [kernel for layer in workload.layers for kernel in layer.forward_kernels if ".mm." in kernel.op]
    assert (workload.element_size, {kernel.dtype for kernel in matmuls}) == (element_size, {"bf16"})


def test_sharded_lora_whose_peak_has_no_activations():
    workload = "gemma3-27b:tuning=lora,seq_len=512,activation_checkpoint=blocks"
    memory = predict_memory(workload, 2, 2, strategy="zero3", framework="transformers")
    assert memory.required_high > memory.required > 27e9


@pytest.mark.parametrize(("strategy", "workers"), [("single", 1), ("fsdp", 2)])
@pytest.mark.parametrize(("quantizer", "bits"), [("nf4", 4.127), ("gptq", 4.156)])
def test_qlora_stores_four_bits_per_weight_with_or_without_an_adapter(strategy, workers, quantizer, bits):
    workload = f"{LLAMA},tuning=qlora,lora_rank=1,lora_targets=q,quantizer={quantizer}"
    memory = predict_memory(workload, workers, workers, strategy=strategy)
    linear_weights = 2 * 4096 * (2 * 4096 + 2 * 1024 + 3 * 14336)
    embeddings = 2 * 1024 * 4096
    assert workers * memory.kinds["parameters"] == pytest.approx(linear_weights * bits / 8 + 2 * embeddings, rel=0.002)


@pytest.mark.extended
def test_quantized_experts_take_four_bits(tmp_path):
    name = f"{hf_name(tmp_path, 'mixtral')}:tuning=qlora,seq_len=8"
    saved = get_workload(name).frozen_bytes - get_workload(f"{name},quantize_experts=true").frozen_bytes
    assert saved == pytest.approx(2 * 8 * 3 * 256 * 512 * (16 - 4.127) / 8, abs=1)


@pytest.mark.extended
def test_preparing_for_kbit_training_doubles_the_checkpoints():
    def bytes_per_layer(prepare):
        name = f"llama-7b:seq_len=512,tuning=qlora,lora_rank=1,activation_checkpoint=full,prepare_for_kbit={prepare}"
        shallow, deep = (predict_memory(f"{name},num_layers={depth}", 8) for depth in (3, 4))
        return deep.kinds["activations"] - shallow.kinds["activations"]

    assert bytes_per_layer("false") == pytest.approx(8 * 512 * 4096 * 2, rel=0.02)
    assert bytes_per_layer("true") == pytest.approx(8 * 512 * 4096 * 4, rel=0.02)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("option", "strategy"),
    [(",activation_checkpoint=full", "single"), ("", "single:activation_checkpoint=full")],
)
def test_checkpointing_frees_the_adapted_copies_of_experts(option, strategy):
    name = "mixtral-8x7b:num_layers=6,seq_len=64,tuning=lora"
    expected = predict_memory(name, strategy="parallel:activation_checkpoint=full").total
    assert predict_memory(name + option, strategy=strategy).total == pytest.approx(expected, rel=0.1)
    assert predict_memory(name).total > 1.4 * expected


@pytest.mark.extended
def test_padding_mask_costs_the_masked_half_and_its_own_memory():
    packed, padded = (
        gt.Run(workload=f"{LLAMA},attention={kind}", cluster="dgx-h100", workers=1, batch=16).predict()
        for kind in ("fused", "padded")
    )
    assert padded.step_time > packed.step_time
    saved = [sum(layer.activation for layer in run.spec.workload.layers) for run in (packed, padded)]
    mask_and_repeated_heads = 2 * (512 * 512 + 2 * 512 * (4096 - 1024))
    assert saved[1] - saved[0] == pytest.approx(2 * mask_and_repeated_heads, rel=0.01)


@pytest.mark.extended
def test_liger_loss_never_holds_the_logits():
    model = "llama3.2-1b:num_layers=1,hidden_size=256,intermediate_size=256,seq_len=4096,tuning=lora"
    logits = 8 * 4096 * 128_256 * 2
    plain, in_place, liger = (
        predict_memory(model, 8, framework=framework).kinds["activations"]
        for framework in ("transformers", "torchtune:fused=loss", "transformers:fused=loss")
    )
    assert plain > 6 * logits > 3 * in_place > 3 * logits > 6 * liger


@pytest.mark.parametrize(
    "options",
    [
        "lora_dropout=0.1",
        "tuning=lora,quantizer=nf4",
        "tuning=lora,lora_dropout=1.5",
        "tuning=lora,lora_targets=q+x",
        "modules_to_save=lm_head",
        "tuning=lora,modules_to_save=classifier",
        "tuning=qlora,modules_to_save=mlp",
        "tuning=qlora,quantize_experts=true",
        "tuning=qlora,prepare_for_kbit=true,dtype=bf16",
        "tuning=qlora,prepare_for_kbit=true,quantizer=gptq",
    ],
)
def test_options_that_would_be_ignored_are_rejected(options):
    with pytest.raises(ConfigurationError):
        get_workload(f"{LLAMA},{options}")
