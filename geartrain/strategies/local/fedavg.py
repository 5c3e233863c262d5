"""FedAvg: clients train alone, and a server averages their changes."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import ExchangeName
from geartrain.core.strategy import Paper
from geartrain.strategies.local.local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class FedAvg(LocalSGD):
    """Clients take local steps and upload their changes to a server, which sends back their weighted mean.

        w_i   <- step with g_i                           every step, with the task's optimizer
        every `period` steps:
            delta <- sum_j p_j * codec(theta - w_j)      on the server; an `aggregator` replaces the sum
            theta <- theta - delta;   w_i <- theta       an `outer_optimizer` replaces the subtraction

    Here g_i is the gradient of client i, p_j client j's fraction of the samples, and theta the shared model.

    It is a preset of `local_sgd`, and takes all its options. `fedavg:outer_optimizer=adam` is FedAdam (Reddi and
    others, 2020, arXiv 2003.00295).

    With client sampling, or an outer optimizer that has state, the server holds theta and that optimizer, and clients
    download theta.

    Differs from the paper: otherwise they download delta, and update theta themselves. So do clients that train in
    every round if a codec compresses their download; each then runs the outer optimizer. A node that was away gets the
    model from another one.

    Costs, per round, for M bytes of float32 parameters without a codec: each of W clients sends M, and the server
    W M. Each message has 8 more bytes for the weight. The server holds all W uploads. At the end of a run, each
    client sends it one element.

        round = period * t_c + 2 (alpha + W M / B),    t_c: step time, alpha: latency, B: the server's bandwidth

    A codec shrinks the upload. The download is as small if its payloads can be summed ("fp16", "bf16", "random_k",
    "low_rank", "terngrad_shared"), and for "int8", "int4" and "qsgd" without error feedback, which round the mean
    again. Otherwise it is uncompressed. With more clients than workers, each sampled client downloads M bytes,
    and with "low_rank" also the factors.

    Use it to study federated learning, or with an `aggregator`; otherwise the all-reduce of `local_sgd` is faster. In
    a task, the server is one more process. It has the cluster's next machine, or shares that of the first worker if
    there is none. A simulated server is slowed by its machine's events, but does not die or leave with it. In your own
    loop and across sharded replicas, the first worker serves. In an elastic job, use `local_sgd`.

    Example:
        >>> str(FedAvg(period=8, outer_optimizer="adam"))
        'fedavg:period=8,outer_optimizer=adam'
    """

    name = "fedavg"
    summary = "federated averaging: local steps, then a server averages the changes"
    paper = Paper(
        title="Communication-Efficient Learning of Deep Networks from Decentralized Data",
        authors="H. Brendan McMahan and others",
        year=2017,
        venue="AISTATS 2017, arXiv 1602.05629",
        section="algorithm 1, from memory; the default period is our choice",
    )

    exchange: ExchangeName = "server"
