"""Frozen weights in 16 and 4 bits, and pipelines of models that are loaded one weight at a time."""

import importlib
import json
import os
import subprocess
import sys
import traceback
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file

import geartrain as gt
from geartrain.checkpoint.final_model import read_final_weights
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.core.recipe import description
from geartrain.core.task import dry_run, large_model, lazy_storage
from geartrain.core.task.initial_model import keep_initial_model
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.tasks.causal_lm.task import CausalLM
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.elastic_config import check_can_join
from geartrain.trainer.run.arguments import format_task
from tests.job_server import start_server
from tests.tasks.test_causal_lm import random_chats, save_chat_model, write_jsonl

STEPS = 3
BATCH = 4
SETUP = {"workers": 2, "batch": BATCH, "engine": "simulated", "cluster": "ethernet-10g", "resume": True}
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16, "nf4": torch.float32}


def make_task(folder, family="Llama", **options):
    transformers = pytest.importorskip("transformers")
    settings = {"hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2, "max_position_embeddings": 32}
    if family == "GPT2":
        settings |= {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    else:
        settings |= {"intermediate_size": 128, "num_key_value_heads": 1, "tie_word_embeddings": family != "Mistral"}
    model = save_chat_model(folder / "base", getattr(transformers, f"{family}Config")(**settings))
    data = str(write_jsonl(folder / "chats.jsonl", [{"messages": messages} for messages in random_chats(12)]))
    return CausalLM(model=str(model), data=data, eval_data=data, lr=1e-3, weight_decay=0.0, **options)


def load_base(task, folder=None):
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    options = {"dtype": DTYPES[task.frozen_dtype]}
    if task.quantized:
        options["quantization_config"] = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
        )
    return AutoModelForCausalLM.from_pretrained(folder or task.model, **options)


def assert_equals_plain_training(task, strategy, out, tolerance):
    """Train with a resume, and compare the losses and the saved model with a loop of Transformers and PEFT."""
    from peft import LoraConfig, PeftModel, get_peft_model

    gt.train(task, strategy=strategy, steps=1, out=out, evaluate=False, **SETUP)
    result = gt.train(task, strategy=strategy, steps=STEPS, out=out, **SETUP)
    assert not result.warnings

    torch.manual_seed(0)
    model = load_base(task)
    if task.lora_rank:
        config = LoraConfig(r=task.lora_rank, lora_alpha=2 * task.lora_rank, target_modules="all-linear")
        model = get_peft_model(model, config)
        saved = PeftModel.from_pretrained(load_base(task), out / "model")
    else:
        saved = load_base(task, out / "model")
    optimizer = torch.optim.Adam(model.train().parameters(), lr=task.lr)
    batches = task.batches(0, 1, BATCH, 0)
    losses = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = model(**batches.take().data, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    assert list(result.quality.losses.values()) == pytest.approx(losses, rel=tolerance)
    expected = pytest.approx(task.evaluate(model), rel=tolerance)
    assert result.quality.metrics == expected
    assert task.evaluate(saved.train()) == expected


@pytest.fixture
def lazy_loading(monkeypatch):
    """Treat every model as large, and fail if the task loads all of its weights at once."""
    monkeypatch.setattr(large_model, "MAX_EAGER_PARAMETERS", 0)
    load = CausalLM._from_pretrained

    def checked_load(self, auto_class, **options):
        is_deferred = any(frame.filename.endswith("deferred_init.py") for frame in traceback.extract_stack())
        assert auto_class == "AutoTokenizer" or is_deferred
        return load(self, auto_class, **options)

    monkeypatch.setattr(CausalLM, "_from_pretrained", checked_load)
    page_in = lazy_storage.EvictingStorageManager.page_in

    def checked_page_in(self, storages):
        page_in(self, storages)
        assert len(self._resident) <= 8

    monkeypatch.setattr(lazy_storage.EvictingStorageManager, "page_in", checked_page_in)


@pytest.mark.usefixtures("lazy_loading")
@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize(
    ("family", "options"),
    [
        pytest.param("Llama", {"lora_rank": 8, "frozen_dtype": "bf16"}, marks=pytest.mark.extended),
        pytest.param("GPT2", {"packing": False}, marks=pytest.mark.extended),
        pytest.param("GPT2", {"lora_rank": 8}, marks=pytest.mark.slow),
        pytest.param("Qwen3", {"lora_rank": 8, "frozen_dtype": "fp16", "packing": False}, marks=pytest.mark.slow),
        pytest.param("Mistral", {}, marks=pytest.mark.slow),
        pytest.param("Gemma2", {"lora_rank": 8, "frozen_dtype": "bf16", "bf16": True}, marks=pytest.mark.slow),
    ],
)
def test_a_pipeline_equals_plain_training_and_never_loads_the_whole_model(family, options, tmp_path):
    task = make_task(tmp_path, family, **options)
    tolerance = 1e-5 if task.frozen_dtype == "fp32" else 2e-3
    assert_equals_plain_training(task, "pipeline", tmp_path / "run", tolerance)
    saved = read_final_weights(tmp_path / "run" / "final-weights")
    assert not task.lora_rank or all("lora_" in name for name, value in saved.items() if torch.is_tensor(value))
    frozen = cached_task_workload(task).frozen_bytes
    assert frozen == (sum(weight.nbytes for weight in load_base(task).parameters()) if task.lora_rank else 0)


@pytest.mark.extended
def test_another_model_in_the_same_folder_is_traced_again(tmp_path):
    for family in ("GPT2", "Llama"):
        task = make_task(tmp_path, family, lora_rank=2)
        assert cached_task_workload(task).frozen_bytes == sum(weight.nbytes for weight in load_base(task).parameters())


@pytest.mark.parametrize(
    ("strategy", "dtype"),
    [
        pytest.param("ddp", "bf16", marks=pytest.mark.extended),
        pytest.param("ddp", "fp16", marks=pytest.mark.slow),
        pytest.param("fsdp", "bf16", marks=pytest.mark.slow),
    ],
)
def test_data_parallel_training_with_16_bit_weights_equals_plain_training(strategy, dtype, tmp_path):
    task = make_task(tmp_path, lora_rank=2, frozen_dtype=dtype)
    dtypes = {(weight.requires_grad, weight.dtype) for weight in task.build_model(0).parameters()}
    assert dtypes == {(False, DTYPES[dtype]), (True, torch.float32)}
    assert_equals_plain_training(task, strategy, tmp_path / "run", 2e-3)


@pytest.fixture
def bitsandbytes(monkeypatch):
    from peft import import_utils
    from transformers.utils import is_bitsandbytes_available

    monkeypatch.syspath_prepend(Path(sys.prefix, "optional"))  # see the Makefile
    with monkeypatch.context() as patches:
        patches.setitem(sys.modules, "kernels", None)  # bitsandbytes would download a kernel with it
        importlib.import_module("bitsandbytes")
    for check in (is_bitsandbytes_available, import_utils.is_bnb_available, import_utils.is_bnb_4bit_available):
        check.cache_clear()


@pytest.mark.newest_torch
@pytest.mark.usefixtures("bitsandbytes")
@pytest.mark.filterwarnings("ignore")
def test_4_bit_weights_train_as_in_peft_and_have_the_predicted_size(tmp_path):
    task = make_task(tmp_path, lora_rank=2, frozen_dtype="nf4")
    assert_equals_plain_training(task, "ddp", tmp_path / "run", 1e-5)
    state = load_base(task).model.state_dict()
    stored = sum(value.nbytes for name, value in state.items() if name.endswith(("weight", "absmax")))
    assert cached_task_workload(task).frozen_bytes == pytest.approx(stored, rel=0.01)
    saved = read_final_weights(tmp_path / "run" / "final-weights")
    assert all("lora_" in name for name, value in saved.items() if isinstance(value, torch.Tensor))

    untrained_loss = task.evaluate(load_base(task))["loss"]
    for name, strategy in {"local": "local_sgd:period=2", "auto": "auto"}.items():
        result = gt.train(task, strategy=strategy, steps=4, out=tmp_path / name, **SETUP)
        assert result.quality.metrics["loss"] < untrained_loss
    with pytest.raises(ConfigurationError, match="4-bit"):
        gt.train(task, strategy="pipeline", steps=1, out=tmp_path / "pipeline", **SETUP)


@pytest.mark.parametrize(
    "options",
    [
        {"frozen_dtype": "bf16"},
        {"frozen_dtype": "int8", "lora_rank": 1},
        {"frozen_dtype": "fp16", "lora_rank": 1, "bf16": True},
    ],
)
def test_invalid_frozen_dtypes_are_refused(options):
    with pytest.raises(TaskError, match="frozen_dtype"):
        CausalLM(model="model", data="data", **options)


@pytest.fixture
def loads(monkeypatch):
    """Count the calls that read a model's weights."""
    import transformers

    load = mock.Mock(wraps=transformers.AutoModelForCausalLM.from_pretrained)
    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_pretrained", load)
    return load


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("dtype", ["fp32", pytest.param("nf4", marks=pytest.mark.newest_torch)])
@pytest.mark.filterwarnings("ignore")
def test_a_large_base_is_loaded_once_and_gives_the_same_adapters(dtype, loads, monkeypatch, request, tmp_path):
    if dtype == "nf4":
        request.getfixturevalue("bitsandbytes")
    task = make_task(tmp_path, lora_rank=2, frozen_dtype=dtype)
    options = {"batch": BATCH, "resume": True, "evaluate": False}
    gt.train(replace(task), steps=STEPS, out=tmp_path / "expected", engine="simulated", workers=1, **options)
    expected = load_file(tmp_path / "expected/model/adapter_model.safetensors")

    monkeypatch.setattr(dry_run, "_MAX_PARAMETERS_FOR_DRY_RUN", 0)
    with start_server(tmp_path / "job") as server:
        for name, node in {"alone": {}, "elastic": {"join": server.invite.encode(), "main": True}}.items():
            for steps in (1, STEPS):
                loads.reset_mock()
                gt.train(replace(task), strategy="auto", steps=steps, out=tmp_path / name, **node, **options)
                assert loads.call_count == 1
            torch.testing.assert_close(load_file(tmp_path / name / "model/adapter_model.safetensors"), expected)
            configs = [
                json.loads((tmp_path / run / "model/adapter_config.json").read_text()) for run in (name, "expected")
            ]
            assert configs[0]["base_model_name_or_path"] == configs[1]["base_model_name_or_path"]
            assert set(configs[0]["target_modules"]) == set(configs[1]["target_modules"])


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_frozen_weights_that_the_files_lack_are_saved(tmp_path):
    task = make_task(tmp_path, "Mistral", lora_rank=2)
    path = Path(task.model, "model.safetensors")
    save_file({name: value.clone() for name, value in load_file(path).items() if name != "lm_head.weight"}, path)
    gt.train(task, steps=1, batch=BATCH, out=tmp_path / "run", evaluate=False)
    saved = read_final_weights(tmp_path / "run" / "final-weights")
    frozen = [name for name, value in saved.items() if isinstance(value, torch.Tensor) and "lora_" not in name]
    assert frozen == ["base_model.model.lm_head.weight"]


@pytest.mark.extended
def test_a_base_that_is_loaded_lazily_gives_the_same_recipe(monkeypatch, tmp_path):
    task = make_task(tmp_path, lora_rank=8)
    lazy_model = mock.Mock(wraps=description.lazy_model)
    monkeypatch.setattr(description, "lazy_model", lazy_model)
    monkeypatch.setattr(large_model, "MAX_EAGER_PARAMETERS", 0)
    with keep_initial_model(0):
        recipe = description.describe_task(task, seed=0, steps=STEPS)
    assert any(name.startswith("checksum of the frozen") for name in recipe)
    assert lazy_model.call_count == 0

    assert description.describe_task(task, seed=0, steps=STEPS) == recipe
    assert lazy_model.call_count == 1


def test_a_pipeline_cannot_join_an_elastic_job():
    with pytest.raises(ConfigurationError, match="train --pool"):
        check_can_join(gt.Pipeline(), get_task("digits"), 1)


@pytest.mark.slow
@pytest.mark.newest_torch
@pytest.mark.usefixtures("bitsandbytes")
@pytest.mark.filterwarnings("ignore")
def test_two_elastic_nodes_with_4_bit_weights_train_as_one_process(tmp_path):
    task = make_task(tmp_path, lora_rank=2, frozen_dtype="nf4", bf16=True)
    expected = gt.train(task, workers=1, batch=BATCH, steps=STEPS).quality
    with start_server(tmp_path / "job", min_nodes=2) as server:
        environ = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "GEARTRAIN_JOIN": server.invite.encode()}
        command = [sys.executable, "-m", "geartrain", "train", "--task", format_task(task).replace("=True", "=true")]
        other = subprocess.Popen([*command, f"--batch={BATCH}", f"--steps={STEPS}", f"--out={tmp_path}/b"], env=environ)
        try:
            result = gt.train(
                task, batch=BATCH, steps=STEPS, join=server.invite.encode(), main=True, out=tmp_path / "a"
            )
            assert other.wait(100) == 0
        finally:
            other.kill()
    assert result.quality.losses == pytest.approx(expected.losses, rel=2e-3)
    assert result.quality.metrics == pytest.approx(expected.metrics, rel=2e-3)
