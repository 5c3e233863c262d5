"""Tests a user's codec, aggregator or outer optimizer against what strategies assume, and what it declares."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState, Payload
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.compare.conformance.report import CheckOutcome
from geartrain.strategies.local.fragment import Fragment, OptimizerFactory

_SHAPES = ((48, 32), (37,), (1,), (6, 5, 4))


def check_codec(codec: Codec) -> CheckOutcome:
    """Encode and decode some buckets, and report the first assumption that does not hold."""
    return _outcome(_codec_problems(codec), "it decodes what it encodes, and is as it declares")


def check_aggregator(aggregator: Aggregator, workers: int) -> CheckOutcome:
    """Aggregate the values of `workers` workers, and report the first assumption that does not hold."""
    return _outcome(_aggregator_problems(aggregator, workers), "it is deterministic, and is as it declares")


def check_outer_optimizer(create_optimizer: OptimizerFactory) -> CheckOutcome:
    """Take some outer steps, and report the first assumption that does not hold."""
    return _outcome(_outer_optimizer_problems(create_optimizer), "it follows the changes, and resumes from its state")


def _outcome(problems: Iterator[str], success: str) -> CheckOutcome:
    problem = next(problems, None)
    return CheckOutcome("passed", success) if problem is None else CheckOutcome("failed", problem)


def _random(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def _spec(*shapes: tuple[int, ...]) -> BucketSpec:
    return BucketSpec(shapes, torch.float32, torch.device("cpu"))


def _encode(codec: Codec, x: Tensor, spec: BucketSpec, statistic_of: Tensor | None = None) -> Payload:
    """Encode `x` in a new state. Workers share their statistic, so payloads that are summed take it from one tensor."""
    state = CodecState(torch.Generator().manual_seed(1), torch.Generator().manual_seed(2))
    codec.init_state(spec, state)
    state.statistic = codec.local_statistic(x if statistic_of is None else statistic_of, spec, state)
    return codec.encode(x, spec, state)


def _decode(codec: Codec, payload: Payload, spec: BucketSpec, fill: float = 0.0) -> Tensor:
    out = torch.full((spec.numel,), fill)
    codec.decode(payload, spec, out)
    return out


def _layout(payload: Payload) -> list[tuple[torch.Size, torch.dtype]]:
    return [(tensor.shape, tensor.dtype) for tensor in payload.sent]


def _are_close(left: Tensor, right: Tensor) -> bool:
    return bool((left - right).norm() <= 0.02 * right.norm())  # allows for sums in 16 bits


def _codec_problems(codec: Codec) -> Iterator[str]:
    spec = _spec(*_SHAPES)
    x = _random(spec.numel, seed=0)
    argument = x.clone()
    payload = _encode(codec, argument, spec)
    if not isinstance(payload, Payload) or not isinstance(payload.sent, tuple):
        yield f"encode returned a {type(payload).__name__}; return Payload((tensor, ...)), with a tuple"
    if not torch.equal(argument, x):
        yield "encode modifies x, which error feedback still needs; work on a copy"
    decoded = _decode(codec, payload, spec)
    if not torch.equal(_decode(codec, payload, spec, fill=7.0), decoded):
        yield "decode must overwrite all of `out`, also with zeros, and must not modify the payload"
    if not torch.dot(decoded, x) > 0:
        yield "the decoded values do not point in the direction of x; decode must write into `out`"
    added = x.clone()
    codec.add(payload, spec, added, alpha=-1.0)
    if not torch.allclose(added, x - decoded, atol=1e-4):
        yield "add must add `alpha` times what decode gives"

    zeros = _encode(codec, torch.zeros_like(x), spec)
    if _layout(zeros) != _layout(payload):
        yield "the size of the payload depends on the values, but all workers must send equally many bytes"
    if not _decode(codec, zeros, spec).isfinite().all():
        yield "zeros decode to NaN or infinity; clamp the scale before dividing by it"
    signal = x.clone()
    signal[0] = torch.nan
    if _decode(codec, _encode(codec, signal, spec), spec)[0].isfinite():
        yield "a NaN in x[0] is lost, so other workers would miss a non-finite loss; add x[0] - x[0] to a sent float"
    yield from _false_declarations(codec, x, spec, decoded)


def _false_declarations(codec: Codec, x: Tensor, spec: BucketSpec, decoded: Tensor) -> Iterator[str]:
    if codec.is_lossless and not torch.equal(decoded, x):
        yield "it declares is_lossless, but changes the values"
    if codec.has_bounded_error:
        variant = codec.for_error_feedback()
        if (_decode(variant, _encode(variant, x, spec), spec) - x).norm() >= x.norm():
            yield "its error is larger than x, so error feedback would diverge; set has_bounded_error = False"
    if codec.aggregation == "sum":
        first, second = (_encode(codec, values, spec, statistic_of=x) for values in (x, 0.5 * x.flip(0)))
        total = Payload(tuple(a + b for a, b in zip(first.sent, second.sent, strict=True)), first.shared)
        if not _are_close(_decode(codec, total, spec), _decode(codec, first, spec) + _decode(codec, second, spec)):
            yield 'it declares aggregation = "sum", but the sum of two payloads does not decode to their sum'
    if codec.split_multiple is not None:
        half = _spec((4 * codec.split_multiple,))
        parts = [_encode(codec, scale * _random(half.numel, seed=scale), half) for scale in (1, 9)]
        whole = _spec((2 * half.numel,))
        like = _encode(codec, _random(whole.numel, seed=0), whole)
        sent = tuple(torch.cat([a.flatten(), b.flatten()]) for a, b in zip(parts[0].sent, parts[1].sent, strict=True))
        problem = "it declares a split_multiple, but the payloads of two parts do not join to that of the whole"
        if [tensor.numel() for tensor in sent] != [tensor.numel() for tensor in like.sent]:
            yield problem
        joined = Payload(
            tuple(tensor.view_as(other) for tensor, other in zip(sent, like.sent, strict=True)), like.shared
        )
        if not _are_close(_decode(codec, joined, whole), torch.cat([_decode(codec, part, half) for part in parts])):
            yield problem


def _aggregator_problems(aggregator: Aggregator, workers: int) -> Iterator[str]:
    values = _random(workers, 64, seed=0)
    weights = torch.full((workers,), 1 / workers)
    result = aggregator.aggregate(values.clone(), weights)
    if not isinstance(result, Tensor) or result.shape != (64,):
        got = tuple(result.shape) if isinstance(result, Tensor) else type(result).__name__
        yield f"aggregate must turn the shape {tuple(values.shape)} into (64,), but gave {got}"
    if not result.isfinite().all():
        yield f"the aggregate of {workers} finite rows is not finite; it must work for any number of workers"
    if not torch.equal(aggregator.aggregate(values.clone(), weights), result):
        yield "the same values gave two results, so the workers' models would differ"
    if not torch.dot(aggregator.aggregate(values[:1].repeat(workers, 1), weights), values[0]) > 0:
        yield "if all workers have the same values, the aggregate must point in their direction"
    if aggregator.is_elementwise:
        columns = [aggregator.aggregate(column.clone(), weights) for column in values.split(1, dim=1)]
        if not torch.allclose(torch.cat(columns), result, atol=1e-5):
            yield "it declares is_elementwise, but an element of the result depends on other elements"


def _outer_optimizer_problems(create_optimizer: OptimizerFactory) -> Iterator[str]:
    def new_fragment() -> Fragment:
        parameters = [nn.Parameter(_random(*shape, seed=0)) for shape in _SHAPES]
        return Fragment(parameters, create_optimizer, keeps_snapshot=False)

    def take_steps(fragment: Fragment, seeds: range) -> Tensor:
        """Return the shared model after an outer step for each seed, with changes that mostly agree."""
        [change] = fragment.buffer.flats
        for seed in seeds:
            change.copy_(_random(len(change), seed=1) + 0.5 * _random(len(change), seed=2 + seed))
            fragment.outer_step()
        return fragment.theta.flats[0].clone()

    fragment = new_fragment()
    initial = fragment.theta.flats[0].clone()
    halfway = take_steps(fragment, range(3))
    if not halfway.isfinite().all():
        yield "finite changes gave weights that are NaN or infinite"
    if not torch.dot(initial - halfway, _random(len(initial), seed=1)) > 0:
        yield ".grad is the shared model minus the workers' mean, so step must subtract it from the tensors, in place"
    if not torch.equal(take_steps(new_fragment(), range(3)), halfway):
        yield "the same changes gave two results, so the workers' models would differ"

    resumed = new_fragment()
    resumed.load_shared_state_dict(copy.deepcopy(fragment.shared_state_dict()))
    if not torch.equal(take_steps(resumed, range(3, 5)), take_steps(fragment, range(3, 5))):
        yield "it continues differently after a resume; state_dict() must have all that changes, also a step count"

    unmoved = new_fragment()
    unmoved.outer_step()
    if not unmoved.theta.flats[0].isfinite().all():
        yield "a change of zero gives NaN or infinity; add an epsilon before dividing"
