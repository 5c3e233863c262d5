"""SASG: top-k sparsification that skips uploads while a worker's gradient has barely changed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.checkpoint.resharding import reshard_exchange_state
from geartrain.comm.averaging.flat_tensors import gradient_or_zeros
from geartrain.comm.codecs.base import Codec, CodecState, Payload, pack_bytes, unpack_bytes
from geartrain.comm.codecs.dense import Dense
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.codecs.top_k import PerTensorTopKCodec
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.exchange.reducer import bucket_specs
from geartrain.common.compute_accounting import cache_op_costs
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts, trainable_parameters
from geartrain.core.hooks import TaskLoop
from geartrain.core.options.fields import AccumulationOptions, Count, Proportion
from geartrain.core.strategy import Paper, Requirements, Roles, Strategy
from geartrain.core.strategy_api import (
    BucketExchange,
    Context,
    GradientSyncHooks,
    Service,
    StepHooks,
    Task,
    TrainingLoop,
    Worker,
    bucketed_hooks,
)
from geartrain.core.task.initial_model import take_initial_model
from geartrain.simulator.descriptions import describes
from geartrain.strategies.compressed import top_k
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.servers.asynchronous_strategy import single_server_roles

_UNUSED_STATE = CodecState(torch.Generator(), torch.Generator())  # Top-k draws no random numbers.


@dataclass(frozen=True, kw_only=True)
class SASG(AccumulationOptions, Strategy):
    """Workers send top-k gradients to a server, and skip the upload if their gradient has barely changed.

        g_i  = gradient of worker i's samples at w
        h_i  = gradient of the same samples at the weights of its last upload
        if |g_i - h_i|^2 > slack * lr/W * sum of |g|^2 over the last `delay` - 1 steps,
        or that upload is `delay` steps old, or this is one of the first `delay` steps:
            u_i  = g_i/W + e_i
            s_i <- the k largest |u_i| of each tensor, sent to the server;   k = max(1, floor(density * n))
            e_i <- u_i - s_i
        g   <- sum_i s_i        on the server, which keeps each worker's latest upload

    Differs from the paper: the server replies with g instead of the new weights, which have the same size, and each
    worker applies the task's optimizer. A reused upload therefore gets the current learning rate. The threshold uses
    lr^2 |g|^2 instead of |w(t+1) - w(t)|^2, which is the same for plain SGD with a constant rate. `delay` is a strict
    bound, which the authors' code exceeds by one or two steps. The paper has no momentum; we multiply the threshold by
    1 - momentum. Gradients are weighted by local batch size. In your own loop, worker 0 is also the server.

    Args:
        density: fraction of each tensor's values in an upload, in (0, 1]; 0.01 in the paper. With 1 it is LASG: an
            upload is the gradient itself, without indices.
        delay: largest number of steps between two uploads of a worker, 1 or more; 10 in the paper. With 1 every step
            uploads.
        slack: how much a gradient may change without an upload, 0 or more; in the authors' code 0.5 for MNIST and 1 for
            CIFAR-10. The threshold is proportional to the learning rate, so small learning rates such as Adam's need
            more.

    Costs, per worker and step, for M bytes of gradients: it sends one byte, and k (element + 4) more if it uploads, and
    receives M. A second forward and backward pass, unless `delay` forces the upload. A worker stores the weights of its
    last upload and the error feedback; the server stores W uploads.

        T = 2 t_c + 3 alpha + (uploads * k (element + 4) + W M)/B

    Use it if uploads are much slower or more expensive than downloads. On symmetric links the dense replies dominate,
    and `top_k` is faster. Avoid dropout, which differs between the two gradients. It cannot run in timing-only mode.
    Your own loop must call `optimizer.step(closure)`; clipping in the closure uses the worker's local gradients.

    Example:
        >>> str(SASG(density=1.0, delay=50))
        'sasg:density=1.0,delay=50'
    """

    name = "sasg"
    summary = "top-k that skips the upload while a worker's gradient has hardly changed"
    paper = Paper(
        title="Communication-Efficient Distributed Learning via Sparse and Adaptive Stochastic Gradient",
        authors="Xiaoge Deng, Dongsheng Li, Tao Sun, Xicheng Lu",
        year=2021,
        venue="arXiv 2112.04088",
        section="abstract and the authors' code",
    )
    effect = "lossy"
    needs_dense_gradients = True
    requirements = Requirements(data_dependent=True, attachable=True, closure=True)
    on_resize = "own"

    density: Proportion = 0.01
    delay: Count = 10
    slack: float = 0.5

    def roles(self, num_workers: int) -> Roles:
        if num_workers == 1:
            return Roles()
        return single_server_roles()

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if ctx.role == "worker":
            return super().bind(ctx, task)
        model = take_initial_model(task, ctx.seed).to(ctx.device)
        return SASGServer(self, ctx, bucket_layouts(trainable_parameters(model), None))

    def make_codec(self) -> Codec:
        """Return the codec that compresses the gradients that a worker sends to the server."""
        if self.density == 1:
            return Dense()
        return PerTensorTopKCodec(density=self.density)

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        if ctx.num_workers == 1:
            return bucketed_hooks(ctx, loop, lambda layouts: BucketExchange(), bucket_size=None, overlap=False)
        return SASGHooks(self, ctx, loop)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Redistribute the error-feedback residuals when resuming with a different number of workers.

        Every worker then sends its gradient in the next step, as at the start of training.
        """
        return reshard_exchange_state(states, rank, num_workers)


@describes(SASG)
class SASGClaims(Claims):
    """The results that `sasg` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        plain_top_k = top_k.TopK(density=0.3, bucket_size=1, overlap=False)  # A bucket for each tensor.
        return (
            Equivalence(SASG(density=0.3, delay=1), "equals", plain_top_k),
            Equivalence(SASG(density=1.0, delay=1), "equals", DDP()),
        )


class _GradientUploadStatus(IntEnum):
    """The byte that a worker sends to the server in each step, before any gradient."""

    SKIP = 0
    UPLOAD = 1
    SHUTDOWN = 2


class SASGServer(Service):
    """Keeps each worker's latest compressed gradient, and sends their dense sum to all workers in every step.

    Attributes:
        uploads: Packed uint8 payloads, indexed by worker and gradient bucket.
    """

    def __init__(self, strategy: SASG, ctx: Context, layouts: Sequence[BucketLayout]) -> None:
        self._ctx = ctx
        self._step = 0
        self._codec = strategy.make_codec()
        self._specs = bucket_specs(layouts)
        self._remote_workers = [rank for rank in range(ctx.num_workers) if rank != ctx.rank]
        # Payload sizes do not depend on the data, so encoding zeros gives the shapes and dtypes of every upload.
        self._payload_templates: list[tuple[Tensor, ...]] = []
        for zeros, spec in zip(self._allocate_gradient_sums(), self._specs, strict=True):
            payload = self._codec.encode(zeros, spec, _UNUSED_STATE)
            self._payload_templates.append(payload.sent)
        self.uploads: list[list[Tensor]] = []
        for _worker in range(ctx.num_workers):
            self.uploads.append([pack_bytes(template).clone() for template in self._payload_templates])

    def _allocate_gradient_sums(self) -> list[Tensor]:
        return [torch.zeros(spec.numel, dtype=spec.dtype, device=spec.device) for spec in self._specs]

    def run(self) -> None:
        sums = self._allocate_gradient_sums()
        while self.receive_compressed_gradients():
            step = self._step
            self._step += 1  # Advance before replying, so that a checkpoint sees it.
            self._ctx.mark_step(step, "begin")
            self.send_gradient_sums(sums)
            self._ctx.mark_step(step, "end")

    def receive_compressed_gradients(self) -> bool:
        """Receive this step's compressed gradients. Return False if a worker has shut down."""
        group = self._ctx.everyone
        headers = torch.zeros(self._ctx.num_workers, 1, dtype=torch.uint8, device=self._ctx.device)
        header_works = {rank: post_recv(headers[rank], rank, group) for rank in self._remote_workers}
        upload_works: list[dist.Work] = []
        for rank, works in header_works.items():
            wait_all(works)
            if headers[rank].item() == _GradientUploadStatus.UPLOAD:
                for upload in self.uploads[rank]:
                    upload_works += post_recv(upload, rank, group)
        wait_all(upload_works)
        return _GradientUploadStatus.SHUTDOWN not in headers.flatten().tolist()

    def send_gradient_sums(self, sums: Sequence[Tensor]) -> None:
        """Sum the latest uploads into `sums`, one flat tensor per bucket, and send these to the workers."""
        with self._ctx.trace.span("decompress"), cache_op_costs(self, "sum"):
            for index, flat in enumerate(sums):
                flat.zero_()
                for upload in self.uploads:
                    payload = Payload(unpack_bytes(upload[index], self._payload_templates[index]))
                    self._codec.add(payload, self._specs[index], flat)
        works = []
        for rank in self._remote_workers:
            for flat in sums:
                works += post_send(flat, rank, self._ctx.everyone)
        wait_all(works)

    def state_dict(self) -> dict[str, Any]:
        return {"uploads": self.uploads, "step": self._step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        if len(state["uploads"]) != self._ctx.num_workers:
            return  # After a resize, every worker uploads in the next step.
        for uploads, saved_uploads in zip(self.uploads, state["uploads"], strict=True):
            for upload, saved in zip(uploads, saved_uploads, strict=True):
                upload.copy_(saved)


class SASGHooks(GradientSyncHooks):
    """Step hooks that keep gradients local during backward and exchange them in the optimizer step."""

    owns_step = True

    def __init__(self, strategy: SASG, ctx: Context, loop: TrainingLoop) -> None:
        self._layouts = bucket_layouts(trainable_parameters(loop.model), None)
        super().__init__(
            replace(loop, batch_weight=lambda: self._weight),
            self._layouts,
            BucketExchange(),
            ctx.workers,
            overlap=False,
        )
        self._strategy = strategy
        self._ctx = ctx
        self._loop = loop
        self._codec = strategy.make_codec()
        self._specs = bucket_specs(self._layouts)
        self._feedback = [] if self._codec.is_lossless else [ErrorFeedback(spec) for spec in self._specs]

        # In a user's loop, every rank is a worker, so worker 0 also acts as the server.
        self._has_dedicated_server = ctx.world_size > ctx.num_workers
        self._server_rank = ctx.num_workers if self._has_dedicated_server else 0
        self._local_server: SASGServer | None = None
        if ctx.rank == self._server_rank:
            self._local_server = SASGServer(strategy, ctx, self._layouts)

        self._upload_weights = [parameter.detach().clone() for parameter in self._parameters]  # As of the last upload.
        self._age = 0  # Steps since the last upload.
        self._squared_norms: deque[float] = deque(maxlen=strategy.delay)  # |g|^2 of the most recent steps.

    def after_backward(self) -> None:
        self._weight = self._loop.batch_weight()
        if isinstance(self._loop, TaskLoop):
            super().after_backward()

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if not isinstance(self._loop, TaskLoop):  # only now, so that a user's loop clips unweighted gradients
            super().after_backward()
        delay = self._strategy.delay
        has_history = len(self._squared_norms) == delay
        must_upload = not has_history or self._age >= delay or self._gradient_changed_enough_to_send()
        with torch.no_grad():
            upload = []
            if must_upload:
                upload = self._prepare_gradient_upload()
            self._exchange_with_server(upload)
            self._age += 1
            self._squared_norms.append(_squared_norm(self._buckets.flat_buffers))
        optimizer_step()

    def _gradient_changed_enough_to_send(self) -> bool:
        num_workers = self._ctx.num_workers
        groups = self._loop.optimizer.param_groups
        lr = max(float(group["lr"]) for group in groups)
        # Momentum applies the error of a reused gradient 1 / (1 - momentum) times.
        momentum = max(group.get("momentum", 0.0) for group in groups)
        # The authors keep the last `delay` weights, and so one difference fewer.
        recent_squared_norms = list(self._squared_norms)[1:]
        threshold = self._strategy.slack * (1 - momentum) * lr / num_workers * sum(recent_squared_norms)
        old_gradients = self._recompute_gradients_at_old_weights()
        differences = (new - old for new, old in zip(self._buckets.flat_buffers, old_gradients, strict=True))
        # The buckets hold gradients weighted by about 1 / W, but the rule compares unweighted ones.
        change = num_workers**2 * _squared_norm(differences)
        # A negated comparison, so that NaN is uploaded too and stops all workers.
        return not change <= threshold

    def _recompute_gradients_at_old_weights(self) -> list[Tensor]:
        """Recompute this batch's gradients at the weights that this worker had when it last sent a gradient.

        The result has one flat tensor per bucket. If it is close to the current gradients, sending them can be skipped.
        """
        gradients = [parameter.grad for parameter in self._parameters]
        # The extra forward pass must not count in buffers such as batch-norm statistics.
        saved_buffers = [(buffer, buffer.clone()) for buffer in self._loop.model.buffers()]
        self._swap_current_and_last_upload_weights()
        for parameter in self._parameters:
            parameter.grad = None
        try:
            self._loop.recompute_gradients()
            flats = []
            for layout in self._layouts:
                flat = torch.cat([gradient_or_zeros(parameter).detach().reshape(-1) for parameter in layout.parameters])
                flats.append(flat.mul_(self._weight))
            return flats
        finally:
            self._swap_current_and_last_upload_weights()
            for parameter, gradient in zip(self._parameters, gradients, strict=True):
                parameter.grad = gradient
            with torch.no_grad():
                for buffer, value in saved_buffers:
                    buffer.copy_(value)

    def _swap_current_and_last_upload_weights(self) -> None:
        for index, parameter in enumerate(self._parameters):
            parameter.data, self._upload_weights[index] = self._upload_weights[index], parameter.data

    def _compress_bucket(self, index: int, flat: Tensor) -> tuple[Tensor, ...]:
        with self._ctx.trace.span("compress"), cache_op_costs(self, "encode", index):
            if self._feedback:
                flat = self._feedback[index].add(flat)
            payload = self._codec.encode(flat, self._specs[index], _UNUSED_STATE)
            if self._feedback:
                self._feedback[index].subtract(self._codec, payload)
        return payload.sent

    def _prepare_gradient_upload(self) -> list[Tensor]:
        """Return each bucket's compressed gradient as bytes, and save the weights at which it was computed."""
        for saved, parameter in zip(self._upload_weights, self._parameters, strict=True):
            saved.copy_(parameter)
        self._age = 0
        self._ctx.trace.count("uploads", 1)
        upload = []
        for index, flat in enumerate(self._buckets.flat_buffers):
            upload.append(pack_bytes(self._compress_bucket(index, flat)))
        return upload

    def _exchange_with_server(self, upload: Sequence[Tensor]) -> None:
        """Send `upload`, which is empty in a skipped step, and receive the summed gradients into the buckets."""
        buckets = self._buckets.flat_buffers
        if self._local_server is not None:
            for index, payload in enumerate(upload):
                self._local_server.uploads[self._ctx.rank][index].copy_(payload)
            self._local_server.receive_compressed_gradients()
            self._local_server.send_gradient_sums(buckets)
            return

        if upload:
            self._send_to_server(_GradientUploadStatus.UPLOAD, upload)
        else:
            self._send_to_server(_GradientUploadStatus.SKIP)
        works = []
        for flat in buckets:
            works += post_recv(flat, self._server_rank, self._ctx.everyone)
        wait_all(works)

    def _send_to_server(self, header: _GradientUploadStatus, upload: Sequence[Tensor] = ()) -> None:
        messages = [torch.full((1,), header.value, dtype=torch.uint8, device=self._ctx.device), *upload]
        works = []
        for message in messages:
            works += post_send(message, self._server_rank, self._ctx.everyone)
        wait_all(works)

    def state_dict(self) -> dict[str, Any]:
        server = self._local_server.state_dict() if self._local_server else None
        return {
            "residuals": [feedback.residual for feedback in self._feedback],
            "local": {"age": self._age, "upload_weights": self._upload_weights, "server": server},
            "num_workers": self._ctx.num_workers,
            "squared_norms": list(self._squared_norms),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for feedback, residual in zip(self._feedback, state["residuals"], strict=True):
            feedback.residual.copy_(residual)
        if state["num_workers"] != self._ctx.num_workers:
            return  # After a resize, every worker uploads in the next step, as in the first one.
        self._age = state["local"]["age"]
        self._squared_norms.extend(state["squared_norms"])
        for weight, saved in zip(self._upload_weights, state["local"]["upload_weights"], strict=True):
            weight.copy_(saved)
        if self._local_server:
            self._local_server.load_state_dict(state["local"]["server"])

    def close(self) -> None:
        if self._has_dedicated_server:
            self._send_to_server(_GradientUploadStatus.SHUTDOWN)
        super().close()


def _squared_norm(tensors: Iterable[Tensor]) -> float:
    return sum(float(tensor.square().sum()) for tensor in tensors)
