"""The claims of the strategies with an asynchronous server."""

from __future__ import annotations

from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.servers.async_sgd import AsyncSGD


class AsyncLocalClaims(Claims):
    """The results that `AsyncLocalStrategy` must reproduce."""

    matches_single_process = False


class AsyncSGDClaims(Claims):
    """The results that `async_sgd` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(AsyncSGD(grads_per_update=None), "equals", DDP()),
            Equivalence(
                AsyncSGD(grads_per_update=2, max_staleness=0, lr_schedule="per_update"),
                "equals",
                DDP(),
                num_workers=2,
            ),
        )
