"""A prediction in words: what bounds the step, where it breaks even, and what would help most.

Every "what if" is asked of the closed form, with one thing changed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from geartrain.analysis.predict.change import changed, faster, value_of
from geartrain.analysis.predict.closed import predict
from geartrain.analysis.predict.explanation import Bound, Explanation, Help
from geartrain.analysis.predict.memory import fullest
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.question import Question
from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_rate, format_size
from geartrain.perf.cluster.spec import Cluster
from geartrain.strategies import parse

_CALLS = 40
"""Predictions that looking for a break-even may take."""

_CLOSE = 1.0002
"""Ratio of two values between which a break-even is told."""

_LEAST = 0.005
"""Share of a step below which a change is not worth telling."""

_BATCH = "twice the batch"

_PARTS: Mapping[Bound, str] = {
    "compute": "compute: {share:.0%} of the step",
    "memory traffic": "memory bandwidth: {share:.0%} of the step is compute that waits for device memory",
    "launches": "kernel launches: {share:.0%} of the step is compute, most of it launch overhead",
    "bandwidth": "network bandwidth: {share:.0%} of the step is exposed communication",
    "latency": "network latency: {share:.0%} of the step is exposed communication",
    "wait": "waiting for other ranks: {share:.0%} of the step",
    "bubble": "pipeline bubble: {share:.0%} of the step",
    "codec": "encoding and decoding: {share:.0%} of the step",
}


def explain(prediction: Prediction, others: Sequence[Prediction] = ()) -> Explanation:
    """What bounds the step of a prediction, and what helps.

    Args:
        others: the same run with other strategies.
    """
    base = prediction if prediction.how == "analytical model" else predict(prediction.question)
    gains = dict(_what_ifs(base))
    bound, share = _bound(prediction, base, gains)
    closed = [other if other.how == "analytical model" else predict(other.question) for other in others]
    helps = [one for one in (*gains.values(), *(_other(base, other) for other in closed)) if one.gain >= _LEAST]
    helps.sort(key=lambda one: -one.gain)
    if bound == "memory":
        return Explanation(bound, share, _memory_sentence(prediction), tuple(helps))
    sentence = _PARTS[bound].format(share=share)
    if bound in ("bandwidth", "latency"):
        sentence += _with_others(base, closed) + _even(base)
    return Explanation(bound, share, sentence + _most(helps), tuple(helps))


def _most(helps: Sequence[Help]) -> str:
    """What helps most; a larger batch, which is another training, is told beside it."""
    best = next((one for one in helps if one.change != _BATCH), None)
    batch = next((one for one in helps if one.change == _BATCH), None)
    text = f"; best upgrade: {best.change}, {best.gain:.0%} less time per sample" if best else ""
    return text + (f" ({_BATCH}: {batch.gain:.0%})" if batch and best else "")


def break_even(
    question: Question, key: str, better: Callable[[Prediction], float], low: float, high: float
) -> float | None:
    """The value of a constant at which something turns from worse to better; None where it does not between two.

    Args:
        key: of `geartrain.analysis.predict.change.KEYS`.
        better: above zero where it is better; rising or falling all the way.
        low, high: bounds of the value, above zero; it is looked for by halving in logarithms.
    """

    def at(value: float) -> float:
        return better(predict(replace(question, cluster=changed(question.cluster, key, value))))

    first = at(low)
    if first * at(high) > 0:
        return None
    for _ in range(_CALLS - 2):
        if high / low < _CLOSE:
            break
        middle = math.sqrt(low * high)
        low, high = (middle, high) if at(middle) * first > 0 else (low, middle)
    return math.sqrt(low * high)


def _what_ifs(base: Prediction) -> Iterator[tuple[str, Help]]:
    """What each change would be worth, by the place that it changes."""
    question = base.question
    for key, factor, words in _wire_changes(question):
        now = value_of(question.cluster, key)
        if now:
            yield key, _help(base, words, changed(question.cluster, key, now * factor))
    yield "device", _help(base, "devices twice as fast", faster(question.cluster, 2.0))
    try:
        twice = predict(replace(question, batch=2 * question.batch))
    except ConfigurationError:  # some strategies deal no more samples than they were planned for
        return
    if twice.fits:
        yield "batch", Help(_BATCH, twice.step_time, 1 - twice.step_time / (2 * base.step_time))


def _wire_changes(question: Question) -> Iterator[tuple[str, float, str]]:
    place = question.place()
    if place.num_nodes > 1:
        yield "links.bandwidth", 2.0, "twice the network bandwidth"
        yield "links.latency", 0.5, "half the network latency"
    if len(set(place.nodes)) < place.num_ranks:
        yield "intra_node.bandwidth", 2.0, "twice the bandwidth inside nodes"
        yield "intra_node.latency", 0.5, "half the latency inside nodes"


def _help(base: Prediction, words: str, cluster: Cluster) -> Help:
    other = predict(replace(base.question, cluster=cluster))
    return Help(words, other.step_time, 1 - other.step_time / base.step_time)


def _other(base: Prediction, other: Prediction) -> Help:
    return Help(str(other.question.strategy), other.step_time, 1 - other.step_time / base.step_time)


def _bound(prediction: Prediction, base: Prediction, gains: Mapping[str, Help]) -> tuple[Bound, float]:
    if not prediction.fits:
        worst = fullest(prediction.memory)
        return "memory", worst.total / (worst.limit or worst.total)
    parts: dict[Bound, float] = {
        "compute": prediction.compute,
        "bandwidth": prediction.exposed_communication,
        "wait": prediction.wait,
        "bubble": prediction.bubble,
        "codec": prediction.codec,
    }
    bound = max(parts, key=lambda one: parts[one])
    share = parts[bound] / prediction.step_time
    if bound == "bandwidth":
        rate, latency = (
            max(
                (gains[f"{where}.{name}"].gain for where in ("links", "intra_node") if f"{where}.{name}" in gains),
                default=0,
            )
            for name in ("bandwidth", "latency")
        )
        bound = "latency" if latency > rate else "bandwidth"
    return (_of_compute(base) if bound == "compute" else bound), share


def _of_compute(base: Prediction) -> Bound:
    """What bounds computing: of which twice as much, or half the time of launches, shortens a step most."""
    device = base.question.cluster.nodes[0].device
    kinds: tuple[tuple[Bound, str, float], ...] = (
        ("compute", "device.flops", 2.0),
        ("memory traffic", "device.memory_bandwidth", 2 * device.memory_bandwidth),
        ("launches", "device.launch_overhead", device.launch_overhead / 2),
    )
    gains = {kind: _help(base, key, changed(base.question.cluster, key, value)).gain for kind, key, value in kinds}
    return max(gains, key=lambda kind: gains[kind])


def _even(base: Prediction) -> str:
    """At which rate of the wires several nodes are as fast as one."""
    question = base.question
    alone, rate = one_node(question), value_of(question.cluster, "links.bandwidth")
    if alone is None or rate is None:
        return ""
    throughput = predict(alone).throughput
    value = break_even(question, "links.bandwidth", lambda one: one.throughput - throughput, rate / 1e4, rate * 1e4)
    if value is not None:
        return f"; faster than one node above {format_rate(value)}"
    return "" if base.throughput > throughput else "; slower than one node at any bandwidth"


def one_node(question: Question) -> Question | None:
    """The same on the devices of the first node, with their share of the batch; None where no more are asked."""
    devices = question.cluster.nodes[0].devices_per_node
    if devices >= question.ranks:
        return None
    strategy = question.strategy if devices > 1 else parse("single")
    return replace(question, strategy=strategy, ranks=devices, batch=question.batch * devices // question.ranks)


def _with_others(base: Prediction, others: Sequence[Prediction]) -> str:
    """How much is exposed with the other strategy whose step is shortest, if that is shorter."""
    best = min(others, key=lambda one: one.step_time, default=base)
    if best.step_time >= base.step_time * (1 - _LEAST):
        return ""
    return f" ({best.exposed_communication / best.step_time:.0%} with {best.question.strategy})"


def _memory_sentence(prediction: Prediction) -> str:
    worst = fullest(prediction.memory)
    need, have, where = worst.shortage or (worst.total, worst.limit or 0, "its device")
    kinds = worst.kinds if where == "its device" else worst.host
    kind, most = max(kinds.items(), key=lambda item: item[1])
    needs = f"{worst.role} {worst.rank} needs {format_size(need)}, {format_size(need - have)} more than {where} has"
    return f"memory: {needs}; most of it is {kind}, {format_size(most)}{_samples_that_fit(prediction.question)}"


def _samples_that_fit(question: Question) -> str:
    """How many samples each worker could take; looked for by halving."""
    enough, much = 0, question.batch // question.ranks
    while much - enough > 1:
        middle = (enough + much) // 2
        if predict(replace(question, batch=middle * question.ranks)).fits:
            enough = middle
        else:
            much = middle
    if enough:
        return f"; {enough} sample(s) for each worker would fit"
    return "; no smaller batch fits" if question.batch > question.ranks else ""
