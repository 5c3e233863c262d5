"""Explain a prediction: its bottleneck, break-even bandwidth and most effective improvement.

Each what-if evaluates the analytical model with one value changed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_bandwidth, format_memory
from geartrain.perf.cluster.spec import Cluster
from geartrain.report.number_format import round_to_digits
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.bottleneck_types import Bottleneck, BottleneckExplanation, SuggestedImprovement
from geartrain.run.predict.prediction import Prediction
from geartrain.run.predict.run_spec import RunSpec
from geartrain.run.predict.what_if import get_cluster_value, with_cluster_value, with_faster_devices
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.layout_search.base import LayoutSearch

_MAX_BISECTION_STEPS = 40
"""Maximum bisection steps when searching for a break-even hardware value, such as a link bandwidth."""

_BISECTION_STOP_RATIO = 1.0002
"""The break-even search stops when the ratio of its bounds falls below this."""

_MIN_REPORTED_TIME_SAVING = 0.005
"""Smallest fraction of the step time that an improvement must save to be reported."""

_DOUBLE_BATCH_LABEL = "twice the batch"

_BOTTLENECK_MESSAGE_TEMPLATES: Mapping[Bottleneck, str] = {
    "compute": "compute: {share:.0%} of the step",
    "memory traffic": "memory bandwidth: {share:.0%} of the step is compute, mostly memory-bound",
    "launches": "kernel launches: {share:.0%} of the step is compute, most of it launch overhead",
    "bandwidth": "network bandwidth: {share:.0%} of the step is exposed communication",
    "latency": "network latency: {share:.0%} of the step is exposed communication",
    "wait": "waiting for other ranks: {share:.0%} of the step",
    "bubble": "pipeline bubble: {share:.0%} of the step",
    "codec": "encoding and decoding: {share:.0%} of the step",
}


def explain_bottleneck(prediction: Prediction, others: Sequence[Prediction] = ()) -> BottleneckExplanation:
    """Find a prediction's bottleneck and the changes that would speed it up.

    Args:
        others: Predictions of the same run with other strategies.
    """
    base = prediction if prediction.estimator == "analytical model" else predict(prediction.spec)
    if isinstance(base.spec.strategy, LayoutSearch):  # vary the hardware under its layout, without searching each time
        layout = base.spec.resolve_strategy(base.spec.placement(), base.spec.framework_compute_model)
        base = predict(replace(base.spec, strategy=layout))
    gains = dict(_what_if_improvements(base))
    bound, fraction = _find_bottleneck(prediction, base, gains)
    analytical = [
        other if other.estimator == "analytical model" else predict(other.spec) for other in others if other.fits
    ]
    improvements = [
        item
        for item in (*gains.values(), *(_gain_from_other_strategy(base, other) for other in analytical))
        if item.gain >= _MIN_REPORTED_TIME_SAVING
    ]
    improvements.sort(key=lambda item: -item.gain)
    if bound == "memory":
        return BottleneckExplanation(bound, fraction, _describe_memory_shortage(prediction), tuple(improvements))
    sentence = _BOTTLENECK_MESSAGE_TEMPLATES[bound].format(share=fraction)
    if bound in ("bandwidth", "latency"):
        sentence += _describe_best_alternative(base, analytical) + _describe_break_even_bandwidth(base)
    return BottleneckExplanation(
        bound, fraction, sentence + _describe_best_improvement(improvements), tuple(improvements)
    )


def _describe_best_improvement(improvements: Sequence[SuggestedImprovement]) -> str:
    """Describe the change that would speed up a run most.

    A larger batch also affects convergence, so it is mentioned separately.
    """
    best = next((item for item in improvements if item.change != _DOUBLE_BATCH_LABEL), None)
    batch = next((item for item in improvements if item.change == _DOUBLE_BATCH_LABEL), None)
    text = f"; best upgrade: {best.change}, {best.gain:.0%} less time per sample" if best else ""
    return text + (f" ({_DOUBLE_BATCH_LABEL}: {batch.gain:.0%})" if batch and best else "")


def find_break_even_value(
    spec: RunSpec, key: str, advantage: Callable[[Prediction], float], low: float, high: float
) -> float | None:
    """Return the value of a cluster parameter, such as bandwidth, at which `advantage` changes sign, or None.

    Args:
        key: A key of `CLUSTER_SETTERS`.
        advantage: Positive for a favorable prediction; must be monotonic in the constant.
        low, high: Positive bounds of the search, which bisects on a log scale.
    """

    def advantage_at(value: float) -> float:
        return advantage(predict(replace(spec, cluster=with_cluster_value(spec.cluster, key, value))))

    first = advantage_at(low)
    if first * advantage_at(high) > 0:
        return None
    for _ in range(_MAX_BISECTION_STEPS - 2):
        if high / low < _BISECTION_STOP_RATIO:
            break
        middle = math.sqrt(low * high)
        low, high = (middle, high) if advantage_at(middle) * first > 0 else (low, middle)
    return math.sqrt(low * high)


def _what_if_improvements(base: Prediction) -> Iterator[tuple[str, SuggestedImprovement]]:
    """Predict the time saved by faster links, faster devices and a doubled batch; yield (parameter, saving)."""
    spec = base.spec
    for key, factor, description in _link_upgrades_to_try(spec):
        current = get_cluster_value(spec.cluster, key)
        if current:
            yield (
                key,
                _gain_from_changed_cluster(base, description, with_cluster_value(spec.cluster, key, current * factor)),
            )
    yield "device", _gain_from_changed_cluster(base, "devices twice as fast", with_faster_devices(spec.cluster, 2.0))
    try:
        doubled = predict(replace(spec, batch=2 * spec.batch))
    except ConfigurationError:  # some strategies accept only the batch size they were planned for
        return
    if doubled.fits:
        yield (
            "batch",
            SuggestedImprovement(_DOUBLE_BATCH_LABEL, doubled.step_time, 1 - doubled.step_time / (2 * base.step_time)),
        )


def _link_upgrades_to_try(spec: RunSpec) -> Iterator[tuple[str, float, str]]:
    placement = spec.placement()
    if placement.num_nodes > 1:
        yield "links.bandwidth", 2.0, "twice the network bandwidth"
        yield "links.latency", 0.5, "half the network latency"
    if len(set(placement.nodes)) < placement.num_ranks:
        yield "intra_node.bandwidth", 2.0, "twice the bandwidth inside nodes"
        yield "intra_node.latency", 0.5, "half the latency inside nodes"


def _gain_from_changed_cluster(base: Prediction, description: str, cluster: Cluster) -> SuggestedImprovement:
    other = predict(replace(base.spec, cluster=cluster))
    return SuggestedImprovement(description, other.step_time, 1 - other.step_time / base.step_time)


def _gain_from_other_strategy(base: Prediction, other: Prediction) -> SuggestedImprovement:
    return SuggestedImprovement(str(other.spec.strategy), other.step_time, 1 - other.step_time / base.step_time)


def _find_bottleneck(
    prediction: Prediction, base: Prediction, gains: Mapping[str, SuggestedImprovement]
) -> tuple[Bottleneck, float]:
    if not prediction.fits:
        worst = prediction.peak_memory
        return "memory", worst.required / (worst.limit or worst.required)
    parts: dict[Bottleneck, float] = {
        "compute": prediction.compute,
        "bandwidth": prediction.exposed_communication,
        "wait": prediction.wait,
        "bubble": prediction.bubble,
        "codec": prediction.codec,
    }
    bound = max(parts, key=lambda item: parts[item])
    fraction = parts[bound] / prediction.step_time
    if bound == "bandwidth":
        bandwidth, latency = (
            max(
                (gains[f"{where}.{name}"].gain for where in ("links", "intra_node") if f"{where}.{name}" in gains),
                default=0,
            )
            for name in ("bandwidth", "latency")
        )
        bound = "latency" if latency > bandwidth else "bandwidth"
    return (_classify_compute_bottleneck(base) if bound == "compute" else bound), fraction


def _classify_compute_bottleneck(base: Prediction) -> Bottleneck:
    """Return what limits a device's compute time: FLOP/s, memory bandwidth or kernel launch overhead.

    It is the one that saves the most time when improved by a factor of two.
    """
    device = base.spec.cluster.nodes[0].device
    kinds: tuple[tuple[Bottleneck, str, float], ...] = (
        ("compute", "device.flops", 2.0),
        ("memory traffic", "device.memory_bandwidth", 2 * device.memory_bandwidth),
        ("launches", "device.launch_overhead", device.launch_overhead / 2),
    )
    gains = {
        kind: _gain_from_changed_cluster(base, key, with_cluster_value(base.spec.cluster, key, value)).gain
        for kind, key, value in kinds
    }
    return max(gains, key=lambda kind: gains[kind])


def _describe_break_even_bandwidth(base: Prediction) -> str:
    """Describe the link bandwidth at which the multi-node run is as fast as a single node."""
    spec = base.spec
    single_node = single_node_spec(spec)
    bandwidth = get_cluster_value(spec.cluster, "links.bandwidth")
    if single_node is None or bandwidth is None:
        return ""
    throughput = predict(single_node).throughput
    value = find_break_even_value(
        spec, "links.bandwidth", lambda item: item.throughput - throughput, bandwidth / 1e4, bandwidth * 1e4
    )
    if value is not None:
        return f"; faster than one node above {format_bandwidth(round_to_digits(8 * value) / 8)}"
    return "" if base.throughput > throughput else "; slower than one node at any bandwidth"


def single_node_spec(spec: RunSpec) -> RunSpec | None:
    """Return the same run on only the first node, with the global batch reduced in proportion.

    Returns None if the run already uses one node or cannot run there.
    """
    devices = spec.cluster.nodes[0].devices_per_node
    if devices >= spec.ranks:
        return None
    strategy = spec.strategy if devices > 1 else parse("single")
    try:
        smaller = replace(spec, strategy=strategy, ranks=devices, batch=spec.batch * devices // spec.ranks)
        strategy.resolve_options(spec.workload, smaller.placement(), smaller.batch, spec.compute_model)
    except ConfigurationError:  # e.g. a layout that needs more ranks than one node has
        return None
    return smaller


def _describe_best_alternative(base: Prediction, others: Sequence[Prediction]) -> str:
    """Return a short note on the non-overlapped communication share of the fastest alternative strategy.

    It is empty unless that strategy is faster than `base`.
    """
    best = min(others, key=lambda item: item.step_time, default=base)
    if best.step_time >= base.step_time * (1 - _MIN_REPORTED_TIME_SAVING):
        return ""
    return f" ({best.exposed_communication / best.step_time:.0%} with {best.spec.strategy})"


def _describe_memory_shortage(prediction: Prediction) -> str:
    worst = prediction.peak_memory
    need, capacity, where = worst.shortage or (worst.total, worst.limit or 0, "its device")
    kinds = worst.kinds if where == "its device" else worst.host
    kind, largest = max(kinds.items(), key=lambda item: item[1])
    excess = format_memory(need - capacity)
    needs = f"{worst.role} {worst.rank} needs {format_memory(need)}, {excess} more than {where} has"
    return f"memory: {needs}; most of it is {kind}, {format_memory(largest)}{_describe_max_batch(prediction.spec)}"


def _describe_max_batch(spec: RunSpec) -> str:
    """Describe the largest local batch size that fits, found by bisection."""
    low = 0
    high = spec.batch // spec.ranks
    largest = 0
    while high - low > 1:
        middle = (low + high) // 2
        try:
            if predict(replace(spec, batch=middle * spec.ranks)).fits:
                low = largest = middle
            else:
                high = middle
        except ConfigurationError:  # fewer samples than micro-batches
            low = middle
    if largest:
        return f"; {largest} sample(s) for each worker would fit"
    return "; no smaller batch fits" if spec.batch > spec.ranks else ""
