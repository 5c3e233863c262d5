"""Tests of parsing strategies from strings and files, including errors and round trips."""

from dataclasses import fields
from typing import get_args, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.common.errors import StrategyError, UnknownNameError
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.papers.adascale.method import AdaScale
from geartrain.papers.gear_training.method import Gear
from geartrain.papers.spp.method import SPP
from geartrain.strategies import STRATEGY_REGISTRY, from_table, parse, parse_list
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.peer_to_peer import PeerToPeer
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.servers.parameter_server import ParameterServer


def any_value(hint, default):
    """Generate values from a field's type, which also covers new strategies. Strings keep their default."""
    if hint is str or str in get_args(hint):
        return st.just(default)
    if hint is FrameworkSpec:
        return st.sampled_from([default, "torchtitan:compile=true", EAGER.with_options(fused=("norm", "loss"))])
    if hint is bool:
        return st.booleans()
    if hint is int:
        return st.integers(1, 2**40)
    if hint is float:
        return st.floats(0, 1)  # shares and rates
    choices = get_args(hint)
    if int in choices:
        return st.none() | st.integers(1, 200) | st.integers(1, 2**50)
    if float in choices:
        return st.none() | st.floats(0, 1)
    return st.sampled_from(choices)


def any_strategy(kind):
    hints = get_type_hints(kind)
    settings = st.fixed_dictionaries(
        {field.name: any_value(hints[field.name], field.default) for field in fields(kind)}
    )
    return settings.map(lambda values: try_build(kind, values)).filter(lambda strategy: strategy is not None)


def try_build(kind, values):
    """Build a strategy, or return None if its options conflict, like a delay longer than the period."""
    try:
        return kind(**values)
    except StrategyError:
        return None


PLANNED = SPP(num_microbatches=2, plan="2@0/1@1+2", order="F2B2/FBFB")
TEXTS = [
    PLANNED,
    Gear(split_points="hidden", speeds="1-4", workers="3-1"),
    Gear(gears=3, split_points="body+head"),
]
strategies = st.sampled_from(TEXTS) | st.one_of([any_strategy(entry.kind) for entry in STRATEGY_REGISTRY.values()])


@given(strategies)
def test_strategy_string_round_trips(strategy):
    assert parse(str(strategy)) == strategy


@given(st.lists(strategies, min_size=1, max_size=5))
def test_strategy_list_round_trips(several):
    assert parse_list(",".join(map(str, several))) == several


@pytest.mark.parametrize(
    ("text", "strategy"),
    [
        ("single", Single()),
        (" ddp ", DDP()),
        ("ddp:bucket_size=none, overlap = false", DDP(bucket_size=None, overlap=False)),
        ("ddp:bucket_size=25 MiB", DDP()),
        ("ddp:bucket_size=1kB", DDP(bucket_size=1000)),
        ("parameter_server:servers=4,partition=tensors", ParameterServer(servers=4, partition="tensors")),
        ("spp:num_microbatches=2,plan=2@0/1@1+2,order=F2B2/FBFB", PLANNED),
    ],
)
def test_valid_strings_parse(text, strategy):
    assert parse(text) == strategy


def test_bare_option_belongs_to_preceding_strategy():
    text = "ddp,overlap=false,parameter_server:servers=4,placement=dedicated,single,peer_to_peer:kind=broadcast"
    assert parse_list(text) == [
        DDP(overlap=False),
        ParameterServer(servers=4),
        Single(),
        PeerToPeer(kind="broadcast"),
    ]


@pytest.mark.parametrize(
    ("text", "error", "words"),
    [
        ("ddpp", UnknownNameError, ["unknown strategy 'ddpp'", "did you mean 'ddp'"]),
        ("", UnknownNameError, ["unknown strategy"]),
        (
            "ddp:overlp=true",
            UnknownNameError,
            ["unknown option 'overlp' of strategy 'ddp'", "did you mean 'overlap'"],
        ),
        ("ddp:bucket_size=25", StrategyError, ["bucket_size='25'", "has no unit"]),
        ("ddp:bucket_size=25 apples", StrategyError, ["unknown unit 'apples'"]),
        ("ddp:bucket_size=0B", StrategyError, ["too small", "1 or more"]),
        ("ddp:overlap=maybe", StrategyError, ["overlap='maybe'", "true or false"]),
        ("ddp:overlap=none", StrategyError, ["true or false"]),
        ("ddp:exchange=star", StrategyError, ["exchange='star'", "native or ring"]),
        ("parameter_server:servers=two", StrategyError, ["servers='two'", "an integer"]),
        ("parameter_server:servers=0", StrategyError, ["servers=0 is too small"]),
        ("adascale:scale=nan", StrategyError, ["scale='nan'", "expected a number"]),
        (f"gear:gears={2**40}", StrategyError, ["is too large; give"]),
        ("parameter_server:servers=2,servers=3", StrategyError, ["'servers' is given twice"]),
        ("parameter_server:servers", StrategyError, ["'servers' in", "key=value"]),
    ],
)
def test_invalid_strings_raise(text, error, words):
    with pytest.raises(error) as caught:
        parse(text)
    assert all(word in str(caught.value) for word in words), caught.value


@pytest.mark.parametrize(("text", "word"), [("single,,single", "empty item"), ("overlap=false,single", "begins with")])
def test_invalid_lists_raise(text, word):
    with pytest.raises(StrategyError, match=word):
        parse_list(text)


def test_from_table_builds_and_validates_strategy():
    table = {"name": "ddp", "overlap": False, "bucket_size": "1 MiB"}
    assert from_table(table) == DDP(overlap=False, bucket_size=2**20)
    assert from_table({"name": "ddp", "bucket_size": "none"}) == DDP(bucket_size=None)
    with pytest.raises(StrategyError, match="needs a name"):
        from_table({"overlap": False})
    with pytest.raises(StrategyError, match="has no unit"):
        from_table({"name": "ddp", "bucket_size": 25})


def test_toml_path_parses_as_strategy(workdir):
    (workdir / "own.toml").write_text('name = "ddp"\noverlap = false\nbucket_size = "1 MiB"\n')
    (workdir / "plan.toml").write_text('name = "local_sgd"\nperiod = 8\n')
    own, planned = DDP(overlap=False, bucket_size=2**20), LocalSGD(period=8)
    assert str(parse("plan.toml")) == "local_sgd:period=8"
    assert parse_list(f"single,own.toml,{workdir}/plan.toml") == [Single(), own, planned]
    assert parse_list("own.toml:overlap=true,plan.toml,period=2") == [
        DDP(bucket_size=2**20),
        LocalSGD(period=2),
    ]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (None, "cannot read strategy file 'plan.toml'"),
        ("name = ", "plan.toml is not valid TOML"),
        ('name = "ddp"\noverlp = true', "plan.toml describes no strategy.*did you mean 'overlap'"),
        ('name = "ddpp"', "plan.toml describes no strategy.*did you mean 'ddp'"),
        ('cluster = "local"', "plan.toml describes no strategy.*needs a name"),
    ],
)
def test_invalid_files_raise(workdir, text, words):
    if text is not None:
        (workdir / "plan.toml").write_text(text)
    with pytest.raises(StrategyError, match=words):
        parse("plan.toml")


@pytest.mark.parametrize(
    ("make", "word"),
    [
        (lambda: DDP(exchange="star"), "native or ring"),
        (lambda: DDP(overlap=1), "true or false"),
        (lambda: ParameterServer(servers=1.5), "an integer"),
        (lambda: ParameterServer(servers=True), "an integer"),
        (lambda: PeerToPeer(kind=None), "sharded or broadcast"),
    ],
)
def test_constructor_validates_options(make, word):
    with pytest.raises(StrategyError, match=word):
        make()


def test_more_colocated_servers_than_workers_raises():
    with pytest.raises(StrategyError, match="use servers=2"):
        ParameterServer(servers=3, placement="colocated").roles(2)


@pytest.mark.parametrize("name", STRATEGY_REGISTRY)
def test_registry_entries_have_name_paper_and_summary(name):
    kind = STRATEGY_REGISTRY[name].kind
    assert kind.name == name and kind.paper.venue and STRATEGY_REGISTRY[name].summary
    assert kind() == parse(name)


def test_constructor_rejects_nan():
    with pytest.raises(StrategyError, match="scale=nan is not a finite number"):
        AdaScale(scale=float("nan"))


@pytest.mark.parametrize("name", ["parallel", "megatron", "galvatron"])
def test_framework_option_is_a_value_however_it_is_given(name):
    kind = STRATEGY_REGISTRY[name].kind
    text = "torchtitan:compile=true"
    value = FrameworkSpec("torchtitan").with_options(compile=True)
    for strategy in (kind(framework=text), kind(framework=value), parse(f"{name}:framework={text}")):
        assert strategy.framework == value
        assert str(strategy) == f"{name}:framework={text}"
        assert f"framework={text!r}" in repr(strategy)
    with pytest.raises(StrategyError, match="framework=3"):
        kind(framework=3)
