"""The table of methods. A new one adds one line here; all else follows from what its class says of itself.

Other packages add methods by entry points, see `geartrain.common.plugins`.
"""

from __future__ import annotations

import copyreg
import functools
import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from geartrain.common.errors import StrategyError, UnknownName
from geartrain.common.plugins import WithAddOns
from geartrain.common.read import note, read_toml
from geartrain.common.usercode.loader import own_class
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_format import written
from geartrain.training.core.strategy_parse import build, split_list, split_settings

__all__ = ["PREDICTED", "TABLE", "Entry", "entry", "from_table", "parse", "parse_list"]


@dataclass(frozen=True)
class Entry:
    """A method in the table.

    Attributes:
        kind: its class, with name and paper.
        summary: one line for lists.
    """

    kind: type[Strategy]
    summary: str


def entry(module_name: str, summary: str) -> Entry:
    """The method whose class stands in the module of its name."""
    module = import_module(f"{__name__}.{module_name}")
    kinds = (one for one in vars(module).values() if isinstance(one, type) and issubclass(one, Strategy))
    return Entry(next(kind for kind in kinds if kind.__module__ == module.__name__ and "name" in vars(kind)), summary)


_METHODS = {
    "data_parallel.single": "one process, no communication",
    "data_parallel.synchronous": "data parallel (also: ddp): all-reduce of gradient buckets during backward",
    "model_parallel.fsdp": "fully sharded data parallel: parameters, gradients and optimizer state split over the workers",
    "model_parallel.tensor_parallel": "linear layers sharded over the workers of a tensor-parallel group",
    "model_parallel.pipeline": "pipeline parallel: each worker has a stage of the model (GPipe, 1F1B, interleaved, zero bubble)",
    "servers.parameter_server": "workers push gradients to servers and pull parameters",
    "servers.pbox": "parameter servers in each rack: workers push to those of their rack, racks exchange only sums",
    "data_parallel.peer_to_peer": "every worker sends its gradients to every other worker, in shards or whole",
    "data_parallel.abs_sgd": "fast workers compute more samples while the previous gradients are summed; one round late",
    "data_parallel.adascale": "all-reduce, with a learning rate scaled by how much the larger batch really helps",
    "data_parallel.dear": "all-reduce in two halves: reduce-scatter during backward, all-gather during the next forward",
    "local.local_sgd": "workers train alone and average their models every few steps (FedAvg, post-local SGD)",
    "local.cocod_sgd": "local SGD that averages models in the background of the next period",
    "data_parallel.pipe_sgd": "all-reduce of gradients in the background of the next step, applied one step late",
    "local.dasgd": "local SGD that averages in the background and applies the average some steps later",
    "local.daso": "gradients are averaged inside each machine, models between machines every few steps in the background",
    "local.dreamddp": "local SGD that averages some layers in each step, overlapping with backward",
    "local.diloco": "many local steps, then an outer Nesterov step on the averaged change",
    "local.kaldi_ng_sgd": "local SGD with natural-gradient steps, averaging models every few minutes",
    "decentralized.dpsgd": "synchronous gossip: each step, workers average models with their neighbours in a graph",
    "decentralized.gossipfl": "sparse gossip: each step, pairs of workers with a fast link average a part of their models",
    "decentralized.adpsgd": "asynchronous gossip: pairs of workers average their models in the background",
    "decentralized.streams": "data that arrive faster than they can be used; gradients averaged by all-reduce or gossip",
    "decentralized.pc_asgd": "gossip that does not wait: late models of neighbours are predicted or left out",
    "servers.async_sgd": "asynchronous parameter server: gradients are applied as they arrive",
    "servers.dpsgd_hybrid": "workers of a machine share one model without locks (HOGWILD!), machines use a parameter server",
    "servers.apam": "asynchronous parameter server with AMSGrad",
    "data_parallel.mg_wfbp": "all-reduce during backward, with bucket sizes computed from the network's latency",
    "model_parallel.gear": "a model split into parts that are updated at different rates",
    "compressed.generic": "all-reduce of compressed gradients: any codec with any exchange that fits it",
    "compressed.top_k": "sends only the largest gradient values, the rest later (error feedback)",
    "compressed.sasg": "top-k that skips the upload while a worker's gradient has hardly changed",
    "compressed.gtop_k": "sends only the largest values of the summed gradient, merged pairwise in a tree",
    "compressed.powersgd": "low-rank compression: sends each gradient matrix as two thin factors",
    "compressed.qsgd": "quantization: rounds gradient values at random to a few levels",
    "compressed.terngrad": "quantization to three values: -s, 0 or s",
    "compressed.sign_sgd": "one bit per gradient value, with error feedback or majority vote",
    "servers.switchml": "in-network aggregation: the switch sums gradients packet by packet",
    "model_parallel.spp": "pipeline parallel with replicated stages, planned for the cluster",
}

TABLE = WithAddOns(
    {one.kind.name: one for one in itertools.starmap(entry, _METHODS.items())},
    "geartrain.strategies",
    Strategy,
    lambda kind: Entry(kind, (kind.__doc__ or "").strip().partition("\n")[0].rstrip(".")),
)
"""Name -> method: the package's own, and those of other installed packages."""

PREDICTED: Mapping[str, Entry] = {
    "megatron": entry(
        "model_parallel.megatron", "a step of Megatron-LM: tensor, pipeline and data parallel; predicted, not run here"
    )
}
"""Programs of others, which `geartrain predict` and `sweep` know and nothing here runs."""


def __getattr__(name: str) -> Any:
    """The class of a method, so that `from geartrain.strategies import DiLoCo` works."""
    if name == "DDP":
        return _kind("ddp")
    for entry in (*TABLE.own.values(), *PREDICTED.values()):
        if entry.kind.__name__ == name:
            return entry.kind
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


_BESIDE = ("batch", "cluster", "ranks", "task", "workload")
"""What the file of a plan says beside its strategy."""


def parse(text: str) -> Strategy:
    """One strategy from `name:key=value,key=value`, or of the user's own: `path/to/file.py:ClassName:key=value,...`.

    In place of the name may stand a TOML file with the table that `from_table` reads, or with one called `strategy`, as
    `geartrain plan` writes it; settings behind it replace those of the file.

    Example:
        >>> parse("synchronous:overlap=false,bucket_size=none")
        Synchronous(overlap=False, bucket_size=None, exchange='native', num_microbatches=1)
    """
    path, separator, rest = text.strip().partition(".py:")
    if separator:
        return _own(Path(path + ".py"), rest)
    name, settings = split_settings(text)
    return _from_file(Path(name), settings) if name.endswith(".toml") else build(_kind(name), settings)


def parse_list(text: str) -> list[Strategy]:
    """Several strategies between commas; an item with `=` and no `:` before it belongs to the strategy on its left.

    Example:
        >>> [str(strategy) for strategy in parse_list("single,peer_to_peer:kind=broadcast,sends=all_at_once")]
        ['single', 'peer_to_peer:kind=broadcast,sends=all_at_once']
    """
    return [parse(item) for item in split_list(text)]


def from_table(table: Mapping[str, Any]) -> Strategy:
    """One strategy from a TOML table: `name = "synchronous"` and keys; sizes are text with a unit, None is "none"."""
    settings = dict(table)
    name = settings.pop("name", None)
    if not isinstance(name, str):
        raise StrategyError(f'a strategy\'s table needs its name, like name = "synchronous"; it has {sorted(table)}')
    return build(_kind(name), settings)


def _from_file(path: Path, settings: Mapping[str, str]) -> Strategy:
    table = read_toml(path, "strategy file", StrategyError)
    note(path)
    try:
        if isinstance(table.get("strategy"), dict):
            for key in sorted(table.keys() - {"strategy", *_BESIDE}):
                raise UnknownName("key beside a plan's [strategy]", key, _BESIDE)
            table = table["strategy"]
        return from_table({**table, **settings})
    except (StrategyError, UnknownName) as error:
        raise StrategyError(f"{path} describes no strategy: {error}") from error


def _kind(name: str) -> type[Strategy]:
    known = {**TABLE, **PREDICTED, "ddp": TABLE["synchronous"]}
    if name not in known:
        raise UnknownName("strategy", name, known)
    return known[name].kind


def _own(path: Path, text: str) -> Strategy:
    class_name, settings = split_settings(text)
    kind = own_class(path, class_name, Strategy, "strategy", StrategyError)
    if kind.name in (*TABLE, *PREDICTED, "ddp"):
        raise StrategyError(
            f"{class_name} of {str(path)!r} is called {kind.name!r}, as one of geartrain's own; rename it"
        )
    # Another process knows nothing of the file: there, unpickling a strategy takes it from the file again.
    copyreg.pickle(kind, functools.partial(_again, f"{path.resolve()}:{class_name}"))
    return build(kind, settings)


def _again(source: str, strategy: Strategy) -> tuple[Callable[[str], Strategy], tuple[str]]:
    """How a strategy of the user's own is pickled: as the text that it stands for."""
    settings = ",".join(f"{key}={value}" for key, value in written(strategy).items())
    return parse, (f"{source}:{settings}" if settings else source,)
