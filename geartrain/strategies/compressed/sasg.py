"""SASG: top-k sparsification that skips uploads while a worker's gradient has barely changed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.torch_compat import all_gather_single
from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.distributed.compression.base import Codec, CodecGenerators, Payload, pack_bytes, unpack_bytes
from geartrain.distributed.compression.dense import Dense
from geartrain.distributed.compression.error_feedback import ErrorFeedback
from geartrain.distributed.compression.top_k import TopKCodec
from geartrain.distributed.exchange.compressed_reduce import bucket_specs, load_codec_state, shared_generator
from geartrain.perf.capture.compute_accounting import repeated_region
from geartrain.strategies.compressed import top_k
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    BucketExchange,
    Context,
    Count,
    Equivalence,
    GradientSyncHooks,
    Proportion,
    Requirements,
    StepHooks,
    Strategy,
    TrainingLoop,
    bucketed_hooks,
)
from geartrain.training.checkpoint.resharding import reshard_exchange_state
from geartrain.training.core.buckets import bucket_layouts, trainable_parameters
from geartrain.training.core.strategy import Paper


@dataclass(frozen=True, kw_only=True)
class SASG(Strategy):
    """Workers skip uploads that would change little, and otherwise send only their largest gradient values.

        g_i  = gradient of worker i's samples at w
        h_i  = gradient of the same samples at the weights of its last upload
        if |g_i - h_i|^2 > slack/W^2 * mean of |g|^2 over the last `delay` steps, or that upload is `delay` steps old:
            u_i  = g_i/W + e_i
            s_i <- the k largest |u_i|, sent to all;   k = max(1, floor(density * n))
            e_i <- u_i - s_i
        g   <- sum_i s_i        new or old ones, on every worker

    Differs from the paper: without a server, each worker sends to all others and keeps all s_i; the learning rate is
    applied to the sum and not before the selection, so old values get the current rate; |g|^2 replaces
    |w(t+1) - w(t)|^2 divided by the squared rate, which is the same for plain SGD. If workers have different shares of
    the batch, each gradient is multiplied by W times the share of its worker before it is compared.

    Args:
        density: share of the values that is sent, in (0, 1]; 0.01 as in the paper (recalled). With 1 it is LASG, and an
            upload is the gradient itself, without indices.
        delay: largest number of steps between two uploads of a worker, over which the mean is taken, too; 1 or more.
            With 1 every step uploads. The paper's is 10 (recalled).
        slack: how much a gradient may change without an upload, 0 or more; 1 in LAG, from which the rule comes.

    Costs, per worker and step: one byte to every worker, and for an upload k (element + 4) bytes to each; a second
    forward and backward in every step that is not an upload by age. Memory: the weights of the last upload, the error
    feedback, and W messages.

        T = 2 t_c + t_flags + alpha + (W - 1) k (element + 4)/B        if anybody uploads, else 2 t_c + t_flags

    Use it if sending takes much longer than computing, because it computes twice to send less often. Not if `top_k`
    already hides its messages behind backward, and not with dropout, which differs between the two gradients. Gradient
    values decide what is sent, so it cannot run on shapes alone. Your own loop has to call `optimizer.step(closure)`,
    as for L-BFGS; clipping in the closure uses the worker's own gradients.

    Example:
        >>> str(SASG(density=1.0, delay=50))
        'sasg:density=1.0,delay=50'
    """

    name = "sasg"
    paper = Paper(
        title="Communication-Efficient Distributed Learning via Sparse and Adaptive Stochastic Gradient",
        authors="Xiaoge Deng, Dongsheng Li, Tao Sun, Xicheng Lu",
        year=2021,
        venue="arXiv 2112.04088",
        section="abstract; the rule for skipping is that of LASG, arXiv 2002.11360, and the outline is from memory",
    )
    effect = "lossy"
    requirements = Requirements(data_dependent=True, attachable=True, closure=True)
    on_resize = "own"

    density: Proportion = 0.01
    delay: Count = 10
    slack: float = 0.1

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        if ctx.num_workers == 1:
            return bucketed_hooks(ctx, loop, lambda layouts: BucketExchange(), bucket_size=None, overlap=False)
        return _SASGHooks(self, ctx, loop)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Redistribute the error-feedback residuals when resuming with a different number of workers.

        Every worker then sends its gradient in the next step, as at the start of training.
        """
        return reshard_exchange_state(states, rank, num_workers)

    def equivalences(self) -> tuple[Equivalence, ...]:
        plain_top_k = top_k.TopK(density=0.3, bucket_size=None, overlap=False)
        return (
            Equivalence(SASG(density=0.3, delay=1), "equals", plain_top_k),
            Equivalence(SASG(density=1.0, delay=1), "equals", Synchronous()),
        )


class _SASGHooks(GradientSyncHooks):
    """Step hooks that keep gradients local during backward and exchange them in the optimizer step."""

    owns_step = True

    def __init__(self, strategy: SASG, ctx: Context, loop: TrainingLoop) -> None:
        self._layouts = bucket_layouts(trainable_parameters(loop.model), None)
        super().__init__(loop, self._layouts, BucketExchange(), ctx.workers, overlap=False)
        self._strategy, self._ctx, self._loop = strategy, ctx, loop
        dense, self._shapes = strategy.density == 1, bucket_specs(self._layouts)
        self._codec: Codec = Dense() if dense else ErrorFeedback(inner=TopKCodec(density=strategy.density))
        self._streams = CodecGenerators(ctx.rng("codec"), shared_generator(ctx))
        self._residuals = [self._codec.init_state(shape) for shape in self._shapes]
        self._payload_templates = [
            self._encode(index, torch.zeros_like(flat)) for index, flat in enumerate(self._buckets.flat_buffers)
        ]
        self._messages = [
            [pack_bytes(like).clone() for like in self._payload_templates] for _ in range(ctx.num_workers)
        ]
        self._upload_weights = [parameter.detach().clone() for parameter in self._parameters]  # at the last upload
        self._age = strategy.delay  # steps since then
        self._squared_norms = deque[float](maxlen=strategy.delay)  # |g|^2 of the last steps

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        uploads = self._age >= self._strategy.delay or self._gradient_changed_enough_to_send()
        with torch.no_grad():
            if uploads:
                self._prepare_gradient_upload()
            self._age += 1
            self._send(uploads)
            with self._ctx.trace.span("decompress"), repeated_region(self, "sum"):
                self._sum_latest_gradients()
            self._squared_norms.append(_squared_norm(self._buckets.flat_buffers))
        optimizer_step()

    def _sum_latest_gradients(self) -> None:
        """Fill the gradient buckets with the sum of the compressed gradients that each worker sent last."""
        for index, flat in enumerate(self._buckets.flat_buffers):
            flat.zero_()
            for messages in self._messages:
                payload = Payload(unpack_bytes(messages[index], self._payload_templates[index]))
                self._codec.add(payload, self._shapes[index], flat)

    def _gradient_changed_enough_to_send(self) -> bool:
        workers, allowed = self._ctx.num_workers, self._strategy.slack * sum(self._squared_norms) / self._strategy.delay
        pairs = zip(self._buckets.flat_buffers, self._recompute_gradients_at_old_weights(), strict=True)
        change = workers**2 * _squared_norm(now - before for now, before in pairs)
        return not change <= allowed / workers**2  # written so that NaN also triggers an upload

    def _recompute_gradients_at_old_weights(self) -> list[Tensor]:
        """Recompute this batch's gradients at the weights that this worker had when it last sent a gradient.

        The result has one flat tensor per bucket. If it is close to the current gradients, sending them can be skipped.
        """
        gradients = [parameter.grad for parameter in self._parameters]
        saved_buffers = [(buffer, buffer.clone()) for buffer in self._loop.model.buffers()]
        self._swap_current_and_last_upload_weights()
        for parameter in self._parameters:
            parameter.grad = None
        try:
            self._loop.recompute_gradients()
            return [
                torch.cat([_flat_gradient(p) for p in layout.parameters]).mul_(self._weight) for layout in self._layouts
            ]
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

    def _encode(self, index: int, flat: Tensor) -> tuple[Tensor, ...]:
        with self._ctx.trace.span("compress"), repeated_region(self, "encode", index):
            encoded = self._codec.encode(flat, self._shapes[index], self._residuals[index], self._streams)
        payload, self._residuals[index] = encoded
        return payload.sent

    def _prepare_gradient_upload(self) -> None:
        """Compress this worker's gradients for sending, and save the weights at which they were computed."""
        for index, flat in enumerate(self._buckets.flat_buffers):
            self._messages[self._ctx.rank][index].copy_(pack_bytes(self._encode(index, flat)))
        for before, now in zip(self._upload_weights, self._parameters, strict=True):
            before.copy_(now)
        self._age = 0
        self._ctx.trace.count("uploads", 1)

    def _send(self, uploads: bool) -> None:
        """All-gather which workers have a new compressed gradient, then send each one to all other workers."""
        workers, group, device = range(self._ctx.num_workers), self._ctx.workers, self._ctx.device
        upload_flags = torch.empty(len(workers), dtype=torch.uint8, device=device)
        all_gather_single(upload_flags, torch.full((1,), uploads, dtype=torch.uint8, device=device), group=group)
        works: list[dist.Work] = []
        for source in upload_flags.nonzero().flatten().tolist():
            for message in self._messages[source]:
                if source == self._ctx.rank:
                    works += [work for to in workers if to != source for work in post_send(message, to, group)]
                else:
                    works += post_recv(message, source, group)
        wait_all(works)

    def state_dict(self) -> dict[str, Any]:
        own = {"age": self._age, "before": self._upload_weights}
        return {"left": self._residuals, "own": own, "messages": self._messages, "sizes": list(self._squared_norms)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for residual, saved_residual in zip(self._residuals, state["left"], strict=True):
            load_codec_state(residual, saved_residual)
        if len(state["messages"]) != self._ctx.num_workers:
            return  # every worker begins with an upload, as after a start
        self._age = state["own"]["age"]
        self._squared_norms.extend(state["sizes"])
        saved = [*state["own"]["before"], *chain(*state["messages"])]
        for tensor, value in zip([*self._upload_weights, *chain(*self._messages)], saved, strict=True):
            tensor.copy_(value)


def _flat_gradient(parameter: Tensor) -> Tensor:
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    return gradient.detach().reshape(-1)


def _squared_norm(tensors: Iterable[Tensor]) -> float:
    return sum(float(tensor.square().sum()) for tensor in tensors)
