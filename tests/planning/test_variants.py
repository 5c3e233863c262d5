"""A plan offers the setting that would be faster, and does not depend on how its model is spelled."""

import pytest

import geartrain as gt


@pytest.mark.extended
def test_smaller_micro_batch_is_offered_with_the_time_of_its_own_plan():
    job = {"workload": "Qwen/Qwen2.5-0.5B:seq_len=512", "gpu": "1xt4", "examples": 10_000}
    result = gt.plan(**job, micro_batch=8)
    (variant,) = result.variants.values()
    own_plan = gt.plan(**job, micro_batch=variant.plan.best.layout.microbatch_size)
    assert variant.seconds == pytest.approx(own_plan.job.seconds)
    assert variant.seconds < 0.6 * result.job.seconds


def test_hub_name_without_its_owner_is_planned_like_the_full_name():
    short, full = (
        gt.plan(workload=name, gpu="1xa100") for name in ("bert-base-uncased", "google-bert/bert-base-uncased")
    )
    assert (short.run.framework, short.job.seconds) == (full.run.framework, full.job.seconds)
