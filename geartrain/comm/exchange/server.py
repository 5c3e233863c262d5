"""Combines payloads on a server.

    upload     every member sends its payload and its weight
    combine    the server sums the payloads, or decodes them and takes their sum or aggregate in float32
    download   it sends every member the result and the sum of the weights

    the download carries                 for
    the summed payload                   the mean, with "none", "fp16", "bf16", "random_k", "low_rank", ...
    the result, encoded like an upload   other codecs of independent blocks, such as "int8", without error feedback
    the result, uncompressed             the rest: a sum of sparse payloads is not sparse, and a server without a
                                         residual could not make up for a second error

A server may also hold the model; see `model_update.py`. It then applies the result, and the download carries the new
weights instead. Only a codec that continues from the summed payload, such as "low_rank", receives that too.

A codec that first needs a statistic of all members takes two such round trips. The server is the rank after the
workers; see `server_rank.py`. If there is none, as in a user's loop, the first member serves.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.codecs.base import (
    BucketSpec,
    Codec,
    CodecState,
    Payload,
    at_least_fp32,
    pack_bytes,
    unpack_bytes,
)
from geartrain.comm.collectives.p2p import post_batched_send_recv, post_recv, post_send, wait_all
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange, Phases, Reduction, aggregate
from geartrain.comm.exchange.model_update import ModelUpdate, ServerModel
from geartrain.comm.exchange.transfers import Transfer
from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context
from geartrain.core.control_plane import CoordinationMessage
from geartrain.core.membership import Members

SERVER_LOG_NAME = "server"
UPLOAD_TAG = 1
DOWNLOAD_TAG = 2

Operation = Literal["sum", "max", "decode", "decode and encode"]


@dataclass(frozen=True)
class Server(Exchange):
    """Sends each bucket to a server and back.

    Each of W workers sends one payload, and the server W results, which all share its link.
    """

    uses_server = True

    @property
    def blocks(self) -> bool:
        return True

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        if aggregator is not None and codec.needs_summed_payload:
            return "does not sum the payloads for an aggregator, but this codec continues from their sum"
        if aggregator is not None and codec.aggregation == "pairs":
            return "would give the aggregator mostly zeros, because each worker sends other elements"
        return None

    def run(self, reduction: Reduction) -> Phases:
        codec = reduction.codec
        x = reduction.values_to_encode()
        statistic = codec.local_statistic(x, reduction.spec, reduction.state)
        if statistic is not None:
            assert codec.statistic_reduction is not None, "a codec says how to combine its statistic"
            trip = RoundTrip(reduction, codec.statistic_reduction, Payload((statistic,)))
            yield [trip]
            (statistic,), _ = trip.result()

        payload = reduction.encode_values(x, statistic)
        operation = _choose_operation(reduction, payload)
        update = reduction.model_update
        trip = RoundTrip(reduction, operation, payload, update)
        yield [trip]

        def finish() -> None:
            tensors, total_weight = trip.result()
            divisor = _divisor(total_weight, reduction.normalizes_weights, reduction.aggregator)
            if update is not None:
                reduction.flat.copy_(tensors[0])
                tensors = tensors[1:]
            result = Payload(tensors, payload.shared)
            if operation == "sum" and tensors and divisor != 0:
                codec.observe_sum(result, reduction.spec, reduction.state)
            if update is None:
                _write_mean(operation, result, divisor, codec, reduction.spec, reduction.flat)

        return finish


def _divisor(total_weight: Tensor, normalizes_weights: bool, aggregator: Aggregator | None) -> float:
    """Return what the combined uploads must be divided by, or 0 if no member has a weight."""
    if not normalizes_weights or total_weight.is_meta:
        return 1.0
    total = float(total_weight.item())
    if aggregator is not None and total != 0:
        return 1.0
    return total


def _write_mean(
    operation: Operation, result: Payload, divisor: float, codec: Codec, spec: BucketSpec, out: Tensor
) -> None:
    if divisor == 0:
        out.fill_(-0.0)  # see `Reduction.clear`
        return
    if operation == "decode":
        out.copy_(result.sent[0])
    else:
        codec.decode(result, spec, out)
    if divisor != 1:
        out.div_(divisor)


def compresses_download(codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> bool:
    """Return whether the result can travel back in the codec's format, in fewer bytes than the weights."""
    if codec.is_lossless:
        return False
    if codec.aggregation == "sum" and aggregator is None:
        return True
    return codec.split_multiple is not None and not error_feedback


def _choose_operation(reduction: Reduction, payload: Payload) -> Operation:
    if reduction.codec.aggregation == "sum" and reduction.aggregator is None:
        return "sum"
    if reduction.model_update is not None:
        return "decode"
    if reduction.codec.split_multiple is not None and reduction.feedback is None and not payload.shared:
        return "decode and encode"
    return "decode"


@dataclass(frozen=True, kw_only=True)
class ServerRequest:
    """What the server must know to combine one upload of each member. It consists of JSON values.

    Attributes:
        bucket_shapes, bucket_dtype: Of the decoded values.
        shapes, dtypes: Of the tensors in an upload: the `num_sent` sent ones, the shared ones, and the weight.
        normalizes_weights: See `Reduction`.
        model_update: The fields of the `ModelUpdate`, if the server holds the model.
        setup_key: The control plane's key of the `RoundTrip`'s setup, if it has any.
    """

    operation: Operation
    bucket_shapes: Sequence[Sequence[int]]
    bucket_dtype: str
    shapes: Sequence[Sequence[int]]
    dtypes: Sequence[str]
    num_sent: int
    normalizes_weights: bool
    model_update: dict[str, Any] | None
    setup_key: str | None = None

    def bucket_spec(self, device: torch.device) -> BucketSpec:
        shapes = tuple(tuple(shape) for shape in self.bucket_shapes)
        return BucketSpec(shapes, getattr(torch, self.bucket_dtype), device)


@dataclass(frozen=True)
class UploadAnnounced(CoordinationMessage):
    """Lets the server post the receive for an upload. It stands for the header of that message.

    Attributes:
        position: Of `rank` among the members.
        request: The fields of the `ServerRequest`, from the first member only.
    """

    rank: int
    position: int
    num_members: int
    nbytes: int
    request: dict[str, Any] | None


def combine_uploads(
    request: ServerRequest, uploads: Sequence[Tensor], codec: Codec, aggregator: Aggregator | None, rng: torch.Generator
) -> list[Tensor]:
    """Return the result's tensors and the total weight. `uploads` are bytes, in rank order. `rng` rounds the result."""
    like = []
    for shape, dtype in zip(request.shapes, request.dtypes, strict=True):
        like.append(torch.empty(tuple(shape), dtype=getattr(torch, dtype), device="meta"))
    rows = [unpack_bytes(upload, like) for upload in uploads]
    weights = torch.cat([row[-1] for row in rows])
    total_weight = weights.sum().view(1)
    if request.operation in ("sum", "max"):
        columns = zip(*(row[:-1] for row in rows), strict=True)
        return [*(_fold(column, request.operation) for column in columns), total_weight]

    members = list(range(len(rows)))
    # To leave out the members without weight, the host must wait for the device.
    if (request.normalizes_weights or aggregator is not None) and not weights.is_meta:
        members = [member for member, weight in enumerate(weights.tolist()) if weight] or members
    payloads = [Payload(rows[member][: request.num_sent], rows[member][request.num_sent : -1]) for member in members]
    spec = request.bucket_spec(weights.device)
    if aggregator is None:
        result = torch.empty(spec.numel, dtype=at_least_fp32(spec.dtype), device=spec.device)
        codec.decode(payloads[0], spec, result)
        for payload in payloads[1:]:
            codec.add(payload, spec, result)
    else:
        values = torch.empty(len(payloads), spec.numel, dtype=at_least_fp32(spec.dtype), device=spec.device)
        for index, payload in enumerate(payloads):
            codec.decode(payload, spec, values[index])
        result = aggregate(aggregator, values, torch.cat([rows[member][-1] for member in members]))

    result = result.to(spec.dtype)
    if request.operation == "decode":
        return [result, total_weight]
    state = CodecState(rng, rng)
    codec.init_state(spec, state)
    return [*codec.encode(result, spec, state).sent, total_weight]


def update_model(
    ctx: Context,
    request: ServerRequest,
    combined: Sequence[Tensor],
    codec: Codec,
    aggregator: Aggregator | None,
    model: ServerModel,
) -> list[Tensor]:
    """Apply the result of `combine_uploads` to the server's model, and return the tensors of the download."""
    assert request.model_update is not None, "the caller has checked that"
    *sent, total_weight = combined
    initial_weights: Tensor | None = None
    shared: Sequence[Tensor] = ()
    if request.setup_key is not None:
        initial_weights, shared = ctx.control_plane.receive_value(request.setup_key)
    spec = request.bucket_spec(ctx.device)
    result = Payload(tuple(sent), tuple(tensor.to(spec.device) for tensor in shared))
    change = torch.empty(spec.numel, dtype=spec.dtype, device=spec.device)
    divisor = _divisor(total_weight, request.normalizes_weights, aggregator)
    _write_mean(request.operation, result, divisor, codec, spec, change)
    codec.finalize(change)
    weights = model.step(ModelUpdate(**request.model_update), spec, change, initial_weights)
    if codec.needs_summed_payload:
        return [weights, *sent, total_weight]
    return [weights, total_weight]


def _fold(tensors: Sequence[Tensor], operation: Operation) -> Tensor:
    first = tensors[0]
    total = first.to(at_least_fp32(first.dtype)) if first.is_floating_point() else first
    for tensor in tensors[1:]:
        if operation == "sum":
            total.add_(tensor)
        else:
            torch.maximum(total, tensor, out=total)
    return total.to(first.dtype)


class RoundTrip(Transfer):
    """Uploads `payload` with this member's weight, and downloads what `operation` makes of all uploads.

    With `update`, it downloads the server's new weights. The server then needs a setup: its initial weights, and the
    shared part of a summed payload, such as random indices. These follow from the seed, the checkpoint or a statistic
    that the server has seen, so they are no traffic, and the first member passes them through the control plane.
    """

    def __init__(
        self, reduction: Reduction, operation: Operation, payload: Payload, update: ModelUpdate | None = None
    ) -> None:
        self._codec = reduction.codec
        self._aggregator = reduction.aggregator
        self._rng = reduction.state.local_rng
        self._log = reduction.server_log
        self.num_members = reduction.num_members
        weight = reduction.weight_tensor()
        self._setup: tuple[Tensor | None, tuple[Tensor, ...]] | None = None
        unsent: tuple[Tensor, ...] = ()
        if operation == "sum":
            unsent = payload.shared
            payload = Payload(payload.sent)
        tensors = [*payload.sent, *payload.shared, weight]
        self._result_like = [reduction.flat, weight] if operation == "decode" else [*payload.sent, weight]
        if update is not None:
            summed = payload.sent if self._codec.needs_summed_payload else ()
            self._result_like = [reduction.flat, *summed, weight]
            if reduction.initial_weights is not None or unsent:
                self._setup = (reduction.initial_weights, unsent)
        self._request = ServerRequest(
            operation=operation,
            bucket_shapes=reduction.spec.shapes,
            bucket_dtype=_dtype_name(reduction.spec.dtype),
            shapes=[tuple(tensor.shape) for tensor in tensors],
            dtypes=[_dtype_name(tensor.dtype) for tensor in tensors],
            num_sent=len(payload.sent),
            normalizes_weights=reduction.normalizes_weights,
            model_update=None if update is None else asdict(update),
        )
        self.upload = pack_bytes(tensors)
        self.download = self.upload.new_empty(sum(tensor.nbytes for tensor in self._result_like))

    def result(self) -> tuple[tuple[Tensor, ...], Tensor]:
        """Return the downloaded tensors, and the sum of the members' weights with shape `(1,)`."""
        tensors = unpack_bytes(self.download, self._result_like)
        return tensors[:-1], tensors[-1]

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        position = members.group.rank()
        if self._log is not None:
            request = self._prepare_request(ctx) if position == 0 else None
            self._log.post(UploadAnnounced(ctx.rank, position, self.num_members, len(self.upload), request))
            works = post_send(self.upload, ctx.num_workers, ctx.everyone, UPLOAD_TAG)
            return works + post_recv(self.download, ctx.num_workers, ctx.everyone, DOWNLOAD_TAG)
        # Under NCCL, a batch matches only a batch, and the download must not be in the one that holds the upload.
        if position > 0:
            wait_all(post_batched_send_recv([], [(self.upload, 0)], members.group))
            return post_batched_send_recv([(self.download, 0)], [], members.group)
        others = range(1, self.num_members)
        uploads = [self.upload, *(torch.empty_like(self.upload) for _ in others)]
        wait_all(post_batched_send_recv([(uploads[rank], rank) for rank in others], [], members.group))
        self.download.copy_(self.combine(uploads))
        return post_batched_send_recv([], [(self.download, rank) for rank in others], members.group)

    def _prepare_request(self, ctx: Context) -> dict[str, Any]:
        """Leave the setup for the server, if there is one, and return the fields of the request."""
        if self._setup is None:
            return asdict(self._request)
        # A repeated round uses this key again, but only after the server has received the value and answered.
        update = self._request.model_update
        assert update is not None, "only an update of the model has a setup"
        key = f"setup of bucket {update['bucket']} in round {update['round']}"
        initial_weights, shared = self._setup
        with untimed():
            if initial_weights is not None:
                initial_weights = initial_weights.clone()  # a view would be serialized with all other buckets
            ctx.control_plane.send_value(key, [initial_weights, list(shared)])
        return asdict(replace(self._request, setup_key=key))

    def combine(self, uploads: Sequence[Tensor]) -> Tensor:
        """Return the download that the server computes from all members' uploads."""
        return pack_bytes(combine_uploads(self._request, uploads, self._codec, self._aggregator, self._rng))


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
