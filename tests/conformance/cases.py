"""The strategy variants, exemptions and engines used by the conformance suite.

The tables here are for the core. A paper extends them by tables of the same names in `tests/papers/NAME/cases.py`.
"""

from collections.abc import Mapping, Set
from importlib import import_module
from pathlib import Path

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.strategy import Strategy, TrainingEffect
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.engine import Engine, RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import STRATEGY_REGISTRY, general_strategies, parse
from tests.conformance.tasks import IntegerGradTask, SequentialIntegerGradTask
from tests.tiers import matrix_case

VARIANTS = {
    "single": ["single"],
    "ddp": [
        "ddp",
        "ddp:bucket_size=64B",
        "ddp:overlap=false,bucket_size=none",
        "ddp:bucket_size=64B,exchange=ring",
        "ddp:overlap=false,bucket_size=64B,exchange=ring",
        "ddp:bucket_size=64B,exchange=halving_doubling",
        "ddp:overlap=false,bucket_size=none,exchange=tree",
        "ddp:bucket_size=none,exchange=hierarchical",
        "ddp:exchange=all_gather,bucket_size=64B",
        "ddp:exchange=all_to_all",
        "ddp:exchange=server,bucket_size=64B",
        "ddp:codec=fp16,exchange=recursive_doubling",
        "ddp:codec=bf16,exchange=ring,error_feedback=true",
        "ddp:codec=int8,block_size=4,error_feedback=true,bucket_size=64B",
        "ddp:codec=int4,block_size=2,aggregator=median,overlap=false",
        "ddp:codec=random_k,density=0.5,error_feedback=true,bucket_size=64B",
        "ddp:codec=int4,block_size=4,delay=1,bucket_size=64B",
    ],
    "fsdp": [
        "fsdp",
        "fsdp:reshard_after_forward=false",
        "fsdp:dp_shard=2,prefetch=2",
    ],
    "tensor_parallel": ["tensor_parallel", "tensor_parallel:tp=2"],
    "megatron": ["megatron:num_microbatches=1"],
    "parallel": ["parallel:dp_shard=0,grad_shard=off"],
    "pipeline": [
        "pipeline",
        "pipeline:pp=2,num_microbatches=4,schedule=gpipe",
        "pipeline:pp=1,num_microbatches=2",  # interleaved and zero_bubble are tested separately
    ],
    "parameter_server": [
        "parameter_server",
        "parameter_server:servers=2",
        "parameter_server:servers=2,overlap=true,codec=top_k,density=0.3",
        "parameter_server:servers=2,placement=colocated,overlap=true",
        "parameter_server:servers=3,partition=tensors",
        "parameter_server:servers=2,partition=tensors,overlap=true",
        "parameter_server:servers=2,chunk_size=100B",
        "parameter_server:servers=2,chunk_size=100B,overlap=true",
    ],
    "peer_to_peer": [
        "peer_to_peer",
        "peer_to_peer:sends=all_at_once",
        "peer_to_peer:kind=broadcast",
        "peer_to_peer:kind=broadcast,sends=all_at_once",
    ],
    "local_sgd": [
        "local_sgd:period=2",
        "local_sgd:period=1",
        "local_sgd:period=3,warmup=2,weights=equal",
        "local_sgd:period=2,delay=2,codec=int8,error_feedback=true",
        "local_sgd:period=2,fragments=2,split_tensors=true,delay=1,codec=int2",
    ],
    "fedavg": ["fedavg:period=2", "fedavg:period=2,delay=1,codec=int8"],
    "diloco": [
        "diloco:period=10",
        "diloco:period=3,warmup=2,outer_lr=0.5,outer_momentum=0.25",
        "diloco:period=2,fragments=2,delay=1,codec=top_k,density=0.3,outer_optimizer=adam",
    ],
    "streaming_diloco": [
        "streaming_diloco:period=10,fragments=2",
        "streaming_diloco:period=5,warmup=2,fragments=3,delay=0,local_weight=0.0,outer_momentum=0.25",
    ],
    "sparta": ["sparta:density=0.2", "sparta:density=0.2,delay=1,codec=fp16"],
    "demo": ["demo:top_k=3,chunk_size=4"],
    "dpsgd": [
        "dpsgd",
        "dpsgd:graph=random_ring,order=adapt_then_combine",
        "dpsgd:graph=exponential,consensus_every=2",
        "dpsgd:graph=uniform,hierarchical=true",
        "dpsgd:period=2,codec=random_k,density=0.3",
    ],
    "async_sgd": [
        "async_sgd",
        "async_sgd:lr_schedule=constant",
        "async_sgd:max_staleness=2,on_stale=block,lr_schedule=constant",
        "async_sgd:max_staleness=1,lr_schedule=per_update",
        "async_sgd:grads_per_update=2,max_staleness=0,lr_schedule=decaying",
        "async_sgd:grads_per_update=none",
    ],
    "top_k": ["top_k", "top_k:density=0.3,bucket_size=64B", "top_k:density=0.5,error_feedback=false,overlap=false"],
    "gtop_k": ["gtop_k", "gtop_k:density=0.3,bucket_size=64B", "gtop_k:density=0.3,error_feedback=false,overlap=false"],
    "powersgd": [
        "powersgd",
        "powersgd:rank=1,min_ratio=0.0,bucket_size=64B",
        "powersgd:rank=3,min_ratio=0.0,warm_start=false,error_feedback=false,overlap=false",
    ],
    "qsgd": ["qsgd", "qsgd:levels=127,block_size=4,bucket_size=64B", "qsgd:levels=1,overlap=false"],
    "terngrad": ["terngrad", "terngrad:codec=terngrad,bucket_size=64B", "terngrad:bucket_size=1B,overlap=false"],
    "sign_sgd": ["sign_sgd:codec=sign,overlap=false", "sign_sgd", "sign_sgd:bucket_size=64B"],
}

SPECIALIZED_TASKS = {}
"""For each strategy that has a `task_kind`, a function that returns a tiny task of that kind."""

_EXACTNESS_CHECKS = {"several_workers", "one_process", "awkward_parameters"}
SKIPPED_BY_EFFECT: Mapping[TrainingEffect, Set[str]] = {
    "exact": set(),
    "rescaled": _EXACTNESS_CHECKS,
    "lossy": _EXACTNESS_CHECKS,
    "partial": _EXACTNESS_CHECKS,
    "late": {*_EXACTNESS_CHECKS, "not_finite"},
    "local": {*_EXACTNESS_CHECKS, "not_finite"},
    "gossip": {*_EXACTNESS_CHECKS, "not_finite"},
    "asynchronous": {*_EXACTNESS_CHECKS, "not_finite"},
    "chosen": {*_EXACTNESS_CHECKS, "not_finite"},
}
"""Checks that do not apply to each effect: matching single-process weights, or stopping in the same step."""

EXEMPTIONS = {
    "pipeline": {
        "not_finite": "a loss of its own has the last stage alone; tested apart",
        "same_history": "PyTorch's schedules exchange a number before their first step, after a resumption too",
        "meta": "PyTorch's schedules look at numbers as they warm up, so that on meta tensors others run; tested apart",
    },
}
"""Checks that individual strategies skip, with reasons. Those implied by class attributes are not listed."""

NEEDS_LINEAR_PAIRS = {"tensor_parallel"}
"""Strategies that reject these tasks, which have no layers to split. Their own tests run the checks."""

CONVERGENCE_STEPS = {
    "async_sgd": 300,
}
"""Steps to learn digits for strategies that converge slowly because of stale gradients or partial updates."""

# One variant of each kind is enough on real processes, since numerics are checked in simulation.
REAL_VARIANTS = [
    "async_sgd:grads_per_update=none",
    "ddp:bucket_size=64B",
    "ddp:bucket_size=64B,exchange=ring",
    "ddp:bucket_size=64B,exchange=halving_doubling",
    "parameter_server:servers=2,partition=tensors,overlap=true",
    "peer_to_peer",
    "peer_to_peer:kind=broadcast,sends=all_at_once",
    "dpsgd:graph=exponential",
    "top_k:density=0.2,bucket_size=64B",
    "gtop_k:density=0.2,bucket_size=64B",
    "sign_sgd:bucket_size=64B",
    "ddp:codec=int8,block_size=4,error_feedback=true,bucket_size=64B",
    "demo:top_k=3,chunk_size=4",
    "fsdp",
    "pipeline",
]

NATIVE_COLLECTIVE_STRATEGIES = {"demo", "fsdp", "pipeline"}
"""Strategies that always use the backend's collectives, whose algorithm we do not control."""


def _add_cases_of_papers() -> None:
    for path in sorted(Path(__file__).parents[1].glob("papers/*/cases.py")):
        paper = path.parent.name
        if not (Path(geartrain.__file__).parent / "papers" / paper / "experiment.py").is_file():  # it was removed
            continue
        tables = vars(import_module(f"tests.papers.{paper}.cases"))
        VARIANTS.update(tables.get("VARIANTS", {}))
        SPECIALIZED_TASKS.update(tables.get("SPECIALIZED_TASKS", {}))
        EXEMPTIONS.update(tables.get("EXEMPTIONS", {}))
        NEEDS_LINEAR_PAIRS.update(tables.get("NEEDS_LINEAR_PAIRS", ()))
        CONVERGENCE_STEPS.update(tables.get("CONVERGENCE_STEPS", {}))
        REAL_VARIANTS.extend(tables.get("REAL_VARIANTS", ()))
        NATIVE_COLLECTIVE_STRATEGIES.update(tables.get("NATIVE_COLLECTIVE_STRATEGIES", ()))


_add_cases_of_papers()


def real_engine() -> Engine:
    from geartrain.runtime.real.engine import RealEngine  # its processes need what only this engine imports

    return RealEngineAdapter(RealEngine())


def check_applies(name: str, check: str) -> bool:
    """Return whether a conformance check applies to the named strategy."""
    kind = STRATEGY_REGISTRY[name].kind
    if kind.task_kind:  # see test_specialized_strategies.py
        return False
    if check == "one_rank":
        return Claims.of(kind()).matches_single_process and check not in EXEMPTIONS.get(name, ())
    if name in NEEDS_LINEAR_PAIRS:
        return False
    if check == "counted_bytes":
        return (
            CostModel.of(kind()).is_analytical
            and not kind().requirements.timing_dependent
            and check not in EXEMPTIONS.get(name, ())
        )
    if check in ("meta", "shapes_alone") and (kind().requirements.data_dependent or kind().requirements.real_batches):
        return False
    if check == "several_workers" and name == "single":
        return False
    return check not in SKIPPED_BY_EFFECT[kind().effect] and check not in EXEMPTIONS.get(name, ())


def strategy_variants(name: str) -> list[str]:
    """Return the strategy strings that the suite runs for the named strategy."""
    return VARIANTS.get(name, [name])


def variants_for_check(check: str, workers: int = 1) -> list[str]:
    """Return all strategy variants to which `check` applies and that support `workers` workers."""
    return [
        text
        for name in STRATEGY_REGISTRY
        if check_applies(name, check)
        for text in strategy_variants(name)
        if supports_worker_count(parse(text), workers) and check not in SKIPPED_BY_EFFECT[parse(text).effect]
        if check != "one_rank" or Claims.of(parse(text)).matches_single_process
    ]


def integer_task(strategy: Strategy, *, awkward: bool = False) -> IntegerGradTask | SequentialIntegerGradTask:
    """Return the integer-gradient task, in sequential form if the strategy splits the model."""
    return SequentialIntegerGradTask(awkward) if strategy.requirements.sequential_model else IntegerGradTask(awkward)


def supports_worker_count(strategy: Strategy, workers: int) -> bool:
    """Return whether the strategy supports `workers` workers. Colocated servers, for example, need enough of them."""
    try:
        strategy.roles(workers)
    except StrategyError:
        return False
    return True


def variant_worker_cases(check: str, *workers: int) -> list[tuple[str, int]]:
    """Return the valid `(strategy string, worker count)` pairs for a check."""
    return [(text, count) for count in workers for text in variants_for_check(check, count)]


def equivalence_cases(*workers: int) -> list[tuple[Equivalence, int]]:
    """Return each declared equivalence paired with the worker counts for which it holds."""
    limits = [limit for entry in general_strategies().values() for limit in Claims.of(entry.kind()).equivalences()]
    limits = [limit for limit in limits if limit.special_case.name not in NEEDS_LINEAR_PAIRS]
    return [(limit, count) for limit in limits for count in workers if limit.num_workers in (None, count)]


SIMULATED = SimulatedEngine()


FAMILY_STRATEGIES = ("ddp", "top_k", "diloco", "dpsgd", "parameter_server", "async_sgd", "fsdp", "pipeline")
"""One strategy for each way of synchronizing. Checks that are too costly for all strategies run on these."""


def one_per_strategy(texts) -> dict[str, str]:
    """Return, by name, the variant of each strategy that sets the most options, since those add state."""
    return {text.partition(":")[0]: text for text in sorted(texts, key=lambda text: text.count("="))}


def one_per_family(texts):
    """Return the variant of each of the `FAMILY_STRATEGIES` that sets the most options."""
    return [text for name, text in one_per_strategy(texts).items() if name in FAMILY_STRATEGIES]


LAYOUT_PRESETS = {"hsdp", "zero1", "zero2", "zero3", "megatron", "dt_fm", "galvatron", "osdp", "paro"}
PRESETS = {
    *LAYOUT_PRESETS,
    *("fedavg", "streaming_diloco", "cocod_sgd", "dasgd"),
    *("gtop_k", "qsgd", "terngrad", "sign_sgd", "pipe_sgd"),
}
"""Strategies that only choose options of the worker or the hooks that `parallel`, `diloco` and `top_k` have too."""


def is_preset(text: str) -> bool:
    return text.partition(":")[0] in PRESETS


def trainer_cases(texts) -> list:
    """Return the cases of a test of the trainer with each strategy. CI leaves the `PRESETS` to `make soak`."""
    return [matrix_case(text, in_ci=not is_preset(text)) for text in texts]


def strategy_cases(texts: list[str]) -> list:
    """Return the cases of a test that hardly depends on options. CI runs `one_per_strategy`, without the `PRESETS`."""
    in_ci = one_per_strategy(texts).values()
    return [matrix_case(text, in_ci=text in in_ci and not is_preset(text)) for text in texts]


def family_cases(texts) -> list:
    """Return the cases of a test that repeats what others check. CI runs `one_per_family`."""
    texts = list(texts)
    in_ci = one_per_family(texts)
    return [matrix_case(text, in_ci=text in in_ci) for text in texts]


def covering_variants(texts: list[str]) -> set[str]:
    """Return variants that together have every strategy in `texts` with each of its options and codecs.

    CI runs the costly checks on these, and `make soak` on the others, which differ only in values or combinations.
    """
    chosen = set()
    covered = set()
    by_num_options = sorted(texts, key=lambda text: text.count("="))
    for text in reversed(by_num_options):
        name, _, options = text.partition(":")
        features = {name}
        for option in filter(None, options.split(",")):
            key = option.partition("=")[0]
            features.add((name, option if key == "codec" else key))
        if not features <= covered:
            chosen.add(text)
            covered |= features
    return chosen


def variant_cases(texts: list[str]) -> list:
    """Return a case for each variant. CI runs the `covering_variants`."""
    in_ci = covering_variants(texts)
    return [matrix_case(text, in_ci=text in in_ci) for text in texts]
