"""signSGD: sends one bit per gradient value."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import CodecOption
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class SignSGD(DDPPreset):
    """Compresses gradients to their signs.

        codec=scaled_sign:     v_i <- m v_i + weight_i * g_i,   u_i = v_i + e_i
                               c_i = (||u_i||_1 / n) sgn(u_i)  per tensor,   e_i <- u_i - c_i
                               s <- sum_i c_i,   g <- s - m s_previous,   so that SGD's momentum buffer is s
        codec=sign:            g <- sgn(sum_i sgn(g_i))      one vote per worker, regardless of its batch size

    Here g_i is the gradient of worker i, weight_i its fraction of the global batch, and e_i its error-feedback
    residual. m is SGD's momentum, or 0 with another optimizer.

    Zero counts as positive. A tied vote gives g = 0.

    Differs from the paper: all workers gather the votes, so each receives W - 1 bits per value where a server would
    send it one; the vote is on gradients, not on momenta (Signum).

    Costs, per worker and step, for n values in T tensors: (W - 1) (n/8 + T element_size) bytes in W - 1 messages per
    bucket, or (W - 1) (n + 1)/8 bytes with "sign", plus decoding W payloads. Error feedback keeps one copy of the
    gradients, or three with momentum. W is the number of workers.

    Use it with few workers on a very slow network. With "sign", every element changes by the learning rate in every
    step, so the learning rate must be far below that of plain SGD (as with Adam). At 64 workers, gathering signs sends
    as much as an all-reduce of fp32.

    Example:
        >>> str(SignSGD(codec="sign"))
        'sign_sgd:codec=sign'
    """

    name = "sign_sgd"
    summary = "one bit per gradient value, with error feedback or majority vote"
    paper = Paper(
        title="signSGD with Majority Vote is Communication Efficient And Fault Tolerant",
        authors="Jeremy Bernstein, Jiawei Zhao, Kamyar Azizzadenesheli, Anima Anandkumar",
        year=2018,
        venue="arXiv 1810.05165",
        section="from memory, as is error feedback, arXiv 1901.09847 and 1905.10936; "
        "also from the code of epfml/powersgd",
    )

    codec: CodecOption | object = "scaled_sign"
    momentum_correction: bool | None = None
