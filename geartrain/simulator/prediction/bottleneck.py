"""Explain a prediction: its bottleneck and most effective improvement.

Each what-if evaluates the analytical model with one value changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.cluster.what_if import with_cluster_value, with_scaled_links
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.bottleneck_types import Bottleneck, BottleneckExplanation, SuggestedImprovement
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec, SearchesLayout

_MIN_REPORTED_TIME_SAVING = 0.005
"""Smallest fraction of the step time that an improvement must save to be reported."""

_HOST_BOUND_FRACTION = 0.8
"""The host limits a step if it is busy for this fraction of the compute time. It also waits at synchronizations."""

_DOUBLE_BATCH_LABEL = "twice the batch"

_BOTTLENECK_MESSAGE_TEMPLATES: Mapping[Bottleneck, str] = {
    "compute": "compute: {share:.0%} of the step",
    "memory traffic": "memory bandwidth: {share:.0%} of the step is compute, mostly memory-bound",
    "launches": "kernel launches: {share:.0%} of the step is compute, paced by the host",
    "bandwidth": "network bandwidth: {share:.0%} of the step is exposed communication",
    "latency": "network latency: {share:.0%} of the step is exposed communication",
    "wait": "waiting for other ranks: {share:.0%} of the step",
    "bubble": "pipeline bubble: {share:.0%} of the step",
    "memory": "memory: it needs {share:.0%} of a device",
    "codec": "encoding and decoding: {share:.0%} of the step",
}


def explain_bottleneck(prediction: Prediction, others: Sequence[Prediction] = ()) -> BottleneckExplanation:
    """Find a prediction's bottleneck and the changes that would speed it up.

    Args:
        others: Predictions of the same run with other strategies.
    """
    base = replace(_as_analytical(prediction), spec=prediction.resolved_spec, choice=None)
    if isinstance(base.spec.strategy, SearchesLayout):  # vary the hardware under its layout, without searching again
        layout = base.spec.resolve_strategy(base.spec.placement(), base.spec.framework_compute_model)
        base = predict(replace(base.spec, strategy=layout))
    gains = _what_if_improvements(base)
    bound, fraction = _find_bottleneck(prediction, base, gains)
    analytical = [_as_analytical(other) for other in others if other.fits]
    improvements = list(gains.values())
    for other in analytical:
        improvements.append(_gain_from_other_strategy(base, other))
    improvements = [item for item in improvements if item.gain >= _MIN_REPORTED_TIME_SAVING]
    improvements.sort(key=lambda item: -item.gain)
    sentence = _BOTTLENECK_MESSAGE_TEMPLATES[bound].format(share=fraction)
    if prediction.fits:
        sentence += _describe_best_improvement(improvements)
    return BottleneckExplanation(bound, fraction, sentence, tuple(improvements))


def _as_analytical(prediction: Prediction) -> Prediction:
    """Return the analytical prediction of the same run, so that gains compare results of the same estimator."""
    if prediction.estimator == "analytical model":
        return prediction
    return replace(predict(prediction.resolved_spec), spec=prediction.spec, choice=prediction.choice)


def _describe_best_improvement(improvements: Sequence[SuggestedImprovement]) -> str:
    """Describe the change that would speed up a run most, other than a larger batch, which affects convergence."""
    upgrades = [item for item in improvements if item.change != _DOUBLE_BATCH_LABEL]
    if not upgrades:
        return ""
    return f"; best upgrade: {upgrades[0].change}, {upgrades[0].gain:.0%} less time per sample"


def _what_if_improvements(base: Prediction) -> dict[str, SuggestedImprovement]:
    """Predict the time saved by faster links, faster devices and a doubled batch, by the parameter that changes."""
    spec = base.spec
    gains = {}
    for upgrade in _link_upgrades_to_try(spec):
        cluster = with_scaled_links(spec.cluster, upgrade.key, upgrade.factor)
        gains[upgrade.key] = _gain_from_changed_cluster(base, upgrade.description, cluster)
    server = spec.cluster.server_link
    if server is not None:
        cluster = with_cluster_value(spec.cluster, "server.bandwidth", 2 * server.bandwidth)
        # It comes first, to be preferred if upgrading all links gains no more.
        gains = {"server": _gain_from_changed_cluster(base, "twice the server's bandwidth", cluster), **gains}
    # A faster device leaves the host as it is.
    faster = with_cluster_value(spec.cluster, "device.flops", 2.0)
    faster = with_cluster_value(faster, "device.memory_bandwidth", 2 * faster.nodes[0].device.memory_bandwidth)
    gains["device"] = _gain_from_changed_cluster(base, "devices twice as fast", faster)
    try:
        doubled = predict(replace(spec, batch=2 * spec.batch))
    except ConfigurationError:  # some strategies accept only the batch size they were planned for
        return gains
    if doubled.fits:
        gain = 1 - base.throughput / doubled.throughput
        gains["batch"] = SuggestedImprovement(_DOUBLE_BATCH_LABEL, doubled.step_time, gain)
    return gains


@dataclass(frozen=True)
class _LinkUpgrade:
    """A factor on the cluster parameter `key`, and its name in the explanation."""

    key: str
    factor: float
    description: str


def _link_upgrades_to_try(spec: RunSpec) -> Iterator[_LinkUpgrade]:
    placement = spec.placement()
    if placement.num_nodes > 1:
        yield _LinkUpgrade("links.bandwidth", 2.0, "twice the network bandwidth")
        yield _LinkUpgrade("links.latency", 0.5, "half the network latency")
    if len(set(placement.nodes)) < placement.num_ranks:
        yield _LinkUpgrade("intra_node.bandwidth", 2.0, "twice the bandwidth inside nodes")
        yield _LinkUpgrade("intra_node.latency", 0.5, "half the latency inside nodes")


def _gain_from_changed_cluster(base: Prediction, description: str, cluster: Cluster) -> SuggestedImprovement:
    other = predict(replace(base.spec, cluster=cluster))
    return SuggestedImprovement(description, other.step_time, 1 - base.throughput / other.throughput)


def _gain_from_other_strategy(base: Prediction, other: Prediction) -> SuggestedImprovement:
    return SuggestedImprovement(str(other.spec.strategy), other.step_time, 1 - base.throughput / other.throughput)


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
    if bound == "compute":
        bound = _classify_compute_bottleneck(base)
    elif bound == "bandwidth" and _best_link_gain(gains, "latency") > _best_link_gain(gains, "bandwidth"):
        bound = "latency"
    return bound, fraction


def _best_link_gain(gains: Mapping[str, SuggestedImprovement], field: str) -> float:
    """Return the larger gain from a better "bandwidth" or "latency", between nodes or inside them."""
    keys = (f"links.{field}", f"intra_node.{field}")
    return max((gains[key].gain for key in keys if key in gains), default=0)


def _classify_compute_bottleneck(base: Prediction) -> Bottleneck:
    """Return what limits a device's compute time: FLOP/s, memory bandwidth or kernel launch overhead.

    It is the one that saves the most time when improved by a factor of two.
    """
    if base.launch >= _HOST_BOUND_FRACTION * base.compute:
        return "launches"
    device = base.spec.cluster.nodes[0].device
    kinds: tuple[tuple[Bottleneck, str, float], ...] = (
        ("compute", "device.flops", 2.0),
        ("memory traffic", "device.memory_bandwidth", 2 * device.memory_bandwidth),
        ("launches", "device.launch_overhead", device.launch_overhead / 2),
    )
    gains = {}
    for kind, key, value in kinds:
        cluster = with_cluster_value(base.spec.cluster, key, value)
        gains[kind] = _gain_from_changed_cluster(base, key, cluster).gain
    return max(gains, key=lambda kind: gains[kind])
