"""Tests of mesh groups, per-block plans and the validation of layouts."""

import pytest

from geartrain.common.errors import StrategyError
from geartrain.core.layout import BlockPlan, ParallelLayout, check_parallel_degrees

MESH = (("pp", 2), ("dp", 2), ("cp", 1), ("tp", 2))


def test_groups_follow_the_rank_order():
    layout = ParallelLayout(mesh=MESH, default=BlockPlan(tensor=("tp",)), rank_order=(7, 0, 6, 1, 5, 2, 4, 3))
    assert layout.groups(("dp",), stage=1) == ((5, 4), (2, 3))
    assert layout.group(1, ("pp", "tp")) == (6, 1, 4, 3)
    assert [layout.data_shard(rank)[0] for rank in range(8)] == [0, 1, 0, 1, 1, 0, 1, 0]


def test_overrides_match_whole_module_names_and_drop_trivial_axes():
    layout = ParallelLayout(mesh=MESH, overrides=(("*.layers.1", BlockPlan(optim_shard=("tp", "cp", "dp"))),))
    assert layout.plan_for("model.layers.1.mlp.weight").optim_shard == ("dp", "tp")
    assert layout.plan_for("model.layers.10") == layout.default


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"default": BlockPlan(param_shard=("dp",))}, "add dp to optim_shard"),
        ({"default": BlockPlan(tensor=("pp",))}, "dp, cp, tp"),
        ({"default": BlockPlan(tensor=("tp",), context=("tp",))}, "both tensor and context"),
        ({"rank_order": (0,) * 8}, "0 to 7"),
        ({"split_points": ("a", "b")}, "3 model chunks for pp=2"),
        ({"split_points": ("a", "b", "c"), "schedule": "interleaved"}, "give num_microbatches=2"),
    ],
)
def test_invalid_layout_names_the_constraint(options, message):
    with pytest.raises(StrategyError, match=message):
        ParallelLayout(mesh=MESH, **options)


def test_invalid_degrees_suggest_the_nearest_valid_ones():
    with pytest.raises(StrategyError, match=r"(?s) 12 worker.*dp_shard=4,tp=4 "):
        check_parallel_degrees({"pp": 1, "dp_shard": 3, "tp": 4}, 16)
    with pytest.raises(StrategyError, match=r"(?s)tp=8 .* 4 heads.*dp_shard=4,tp=4 "):
        check_parallel_degrees({"pp": 1, "dp_shard": 2, "tp": 8}, 16, {"tp": (4, "heads")})
