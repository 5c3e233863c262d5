"""KaldiNGSGD: natural-gradient steps on each worker, whose models are averaged every few minutes."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.periodic import Averaging, Merge, ModelAveraging
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.distributed.exchange.schedule import Every
from geartrain.strategies import papers
from geartrain.strategies.local.kaldi_ng_sgd.natural_gradient import NaturalLayers, Settings
from geartrain.strategies.local.kaldi_ng_sgd.sync_interval import Pace
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.training.authoring import Attachment, Context, Count, Equivalence, Loop, Positive, StrategyError


@dataclass(frozen=True, kw_only=True)
class KaldiNGSGD(ModelAveraging):
    """Workers take natural-gradient steps of their own, and average their models now and then.

        [W b]_i  <- [W b]_i - lr * sum v~' x~            every step, in linear layers; the task's optimizer has lr
        w_i      <- sum_j p_j * w_j                      every `period` steps, or every `seconds`

        x~ = scale * x G^-1                              x: a layer's inputs with a 1 appended, G: their smoothed
        v~ = scale * v G^-1                              scatter; v: derivatives of its outputs, with a G of their own

    Differs from the paper: only `nn.Linear` layers take natural steps, all other parameters plain ones; each worker
    keeps its G beyond an average, where jobs begin anew; losses are means over samples, so the learning rate is that of
    synchronous SGD and does not grow with the workers; models are averaged from the start, where the recipes keep the
    best of the first ones.

    Args:
        period: steps between two averages, 1 or more. The recipes' 400,000 samples in mini-batches of 512 are 781; 20
            is chosen for short runs.
        seconds: average every so many seconds, above 0: the workers agree on the steps that the slowest of them takes
            in this time, as `period` steps have shown, and anew after each average. None: every `period` steps.
        natural: false for the plain steps of the task's optimizer: averaging alone.
        rank_in, rank_out: directions that G tells apart in inputs and in derivatives of outputs, 1 or more; of the
            latter at most half of the outputs.
        alpha: how much G is smoothed, 0 or more; with a very large one steps are plain.
        max_change: how far a layer may move in a step, for each row in the worker's batch; above 0, none: no bound. Use
            none with a gradient scaler, which multiplies what is bounded.

    Costs, per worker and step, for M bytes of parameters: 1/period of an all-reduce, with a ring 2 M (W - 1)/W bytes in
    2 (W - 1) messages; with `seconds` one more of 8 bytes at each average. One extra copy of the model, and for each
    layer rank_in * inputs + rank_out * outputs numbers. Computing grows by the products of rows and gradients with
    these, and by two thin singular value decompositions a layer in every fourth step. Workloads that are layers of
    given cost have no linear modules, so there it is not in what is predicted.

    Use it for models of linear layers on slow wires, with SGD as the optimizer. Not with Adam, which scales gradients
    anew. Batch-norm statistics and the optimizer's state stay local to each worker; after the last step the models are
    averaged once more. All workers must take the same number of steps. The step alone is
    `geartrain.NaturalGradient(optimizer, model)`, for a loop of one's own with this or any other method.

    Example:
        >>> str(KaldiNGSGD(period_seconds=90))
        'kaldi_ng_sgd:period_seconds=90'
    """

    name = "kaldi_ng_sgd"
    paper = papers.NATURAL_GRADIENT
    plain_alone = False

    period: Count = 20
    period_seconds: Positive | None = None
    natural_gradient: bool = True
    rank_in: Count = 20
    rank_out: Count = 80
    alpha: float = 4.0
    max_change: Positive | None = 0.075

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        if self.period_seconds is not None and ctx.meta:
            raise StrategyError(
                f"{self} measures how fast workers are and tells them in numbers; shapes alone have none.\n"
                "  use period, or a task with data (--task) in place of a workload"
            )
        return _KaldiNGSGD(self, ctx, loop)

    def equivalences(self) -> tuple[Equivalence, ...]:
        plain = KaldiNGSGD(period=4, alpha=1e9, max_change=None)
        return (
            Equivalence(KaldiNGSGD(period=4, natural_gradient=False), "equals", LocalSGD()),
            Equivalence(plain, "close", LocalSGD(), linear=True, tolerance=1e-5),
        )

    def merge_work(self, num_tensors: int, num_workers: int) -> Merge:
        # Copy into the flat tensor, weigh, copy back tensor by tensor.
        return Merge(passes=6, kernels=2 + num_tensors, copies=int(num_workers > 1))

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        if self.period_seconds is None:
            return super().cost(workload, place, batch, model)
        compute = cost_terms.slowest(workload, place, batch, model, buckets=False)
        period = max(1, round(self.period_seconds / (compute.gradient + compute.update)))
        return replace(self, period=period, period_seconds=None).cost(workload, place, batch, model)


class _KaldiNGSGD(Averaging):
    saved = (*Averaging.saved, "_pace", "_natural")

    def __init__(self, strategy: KaldiNGSGD, ctx: Context, loop: Loop) -> None:
        super().__init__(ctx, loop, Every(period=strategy.period))
        self._pace = Pace(ctx, self._average.members, strategy.period, strategy.period_seconds)
        self._natural: NaturalLayers | None = None
        if strategy.natural_gradient:
            s = strategy
            settings = Settings(rank_in=s.rank_in, rank_out=s.rank_out, alpha=s.alpha, max_change=s.max_change)
            self._natural = NaturalLayers(loop.model, loop.optimizer, settings)

    def after_step(self) -> None:
        super().after_step()
        if self._pace.step():
            self.finish()
            self._pace.begin()

    def close(self) -> None:
        if self._natural:
            self._natural.close()
