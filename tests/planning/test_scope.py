"""A plan states the conditions of its verdict that could change it."""

from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_number
from geartrain.simulator.models.workloads import get_workload

TEXT = {"workload": "gpt2", "gpu": "h100", "workers": 1, "batch": 8, "framework": "transformers"}


def test_loader_and_unpriced_gpus_are_stated():
    result = gt.plan(workload="alexnet", gpu="h100,mi300x", workers=2, batch=64, examples="200k", budget=100)
    loader, unpriced = result.as_json()["warnings"]
    assert format_number(32 / result.plan.best.step_time) in loader and "mi300x" in unpriced
    assert loader in str(result)


def test_assumed_length_of_examples_is_stated_for_either_outcome():
    assert "1,024" in str(gt.plan(**TEXT, examples="200k")).partition("\n\n")[0]
    with pytest.raises(ConfigurationError, match="1,024"):
        gt.plan(**TEXT, examples="200k", budget=0.01)


def test_image_size_of_a_preset_is_refused():
    with pytest.raises(ConfigurationError, match="timm:"):
        gt.plan("resnet50", gpu="1xt4", image_size=512)


def test_options_after_the_model_may_depend_on_a_flag():
    job = gt.JobConfig("gpt2:num_layers=1,lora_dropout=0.1", lora=True)
    assert get_workload(job.parsed_workload).recipe.lora.dropout == 0.1


def test_tokens_on_given_gpus_have_no_conditions():
    assert gt.plan(**TEXT, tokens="1B", budget=100).warnings == []


def test_tight_memory_and_omitted_parts_are_conditions():
    workload = get_workload("qwen3-32b:tuning=qlora,seq_len=2048")
    workload = replace(workload, recipe=replace(workload.recipe, omitted_part="the image encoder"))
    result = gt.plan(**TEXT | {"workload": workload, "gpu": "5090"}, fused_loss=False)
    tight, omitted = result.warnings
    assert result.job.is_memory_tight and "GiB" in tight
    assert "the image encoder" in omitted
