"""Decides how the workers of one launch divide the batches of a sharded loader. No loop gets an extra iteration.

    TESTING    The first workers compute the steps. The others compute trials in their iterations, with a weight of 0
    PARTS      Each worker takes a part of every batch, with the weighting that the test has found
    WHOLE      The loss has failed, so the workers take whole batches
    INACTIVE   Nothing is tested here: the user has declared the loss, or another node's test applies

If one worker can hold a batch, it computes the steps of the test alone, so they are right for any loss. In the
first of them, the testers repeat the others' samples, and look for collectives of the script that trials would disturb.
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from typing import Any, NoReturn, TypeVar

from torch import nn
from torch.autograd.graph import save_on_cpu

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.data.work_split import BatchShare
from geartrain.attach.division.batch_test import NUM_TRIALS
from geartrain.attach.division.collectives import Communication
from geartrain.attach.division.pass_weights import PassWeights
from geartrain.attach.division.tester import Tester
from geartrain.attach.division.trial_step import batch_statistics
from geartrain.attach.progress import Progress, StepWork
from geartrain.attach.verification.loop_data import LoopData
from geartrain.attach.workers import Workers
from geartrain.common.errors import StrategyError
from geartrain.common.sharing import Division, Sharing, Weighting
from geartrain.core.strategy import Strategy
from geartrain.core.task.sharing import MIN_TESTED_SAMPLES
from geartrain.core.task.verification.split import NUM_TESTED_BATCHES
from geartrain.pool.environment import may_train_alone

logger = logging.getLogger(__name__)

STATE_KEY = "split_test"

# How many even shares a worker is assumed to hold, unless it has a `max_share`. Chosen, not measured.
_SHARES_ON_CPU = 8
_SHARES_ON_ACCELERATOR = 2  # whose activations then wait in the host's memory

_MIN_BATCHES = 2  # for each tester. A head that starts at zero may hide a term in the first
_CANDIDATES = {None: tuple(Weighting), "mean": (Weighting.SAMPLES, Weighting.DENOMINATOR), "sum": (Weighting.SUM,)}

_Item = TypeVar("_Item")


class _Stage(enum.StrEnum):
    TESTING = "testing"
    PARTS = "parts"
    WHOLE = "whole"
    INACTIVE = "inactive"


@dataclass
class _State:
    """What all workers agree on. It is part of a checkpoint, so that a resumed job divides its steps alike.

    Attributes:
        first_trial: The step of that. The one before it looks for the script's collectives.
        end: The step with which the test ends, unless a batch is in doubt.
        weightings: Those that have passed so far. Once the test has ended, the first is used.
        by_terms: Whether each term of the loss counts by its own denominator.
        has_tested, has_passed: Whether any batch has been completed, and whether one has told anything.
        has_divided: Whether the steps of the test were divided, before their weighting was known.
        shows_items, has_uneven_items: Whether the losses of the real steps have shown their denominators, and whether
            some samples have had more items than others.
    """

    stage: _Stage
    first_trial: int
    end: int
    weightings: list[Weighting]
    by_terms: bool = False
    has_tested: bool = False
    has_passed: bool = False
    has_divided: bool = False
    shows_items: bool = False
    has_uneven_items: bool = False


class BatchDivision:
    """All workers of the launch call its methods at the same points."""

    def __init__(self, progress: Progress, strategy: Strategy) -> None:
        self._progress = progress
        self._strategy = strategy
        self._dispatcher = progress.dispatcher
        self._workers = progress.workers
        self._ctx = progress.workers.ctx
        self._state = _State(_Stage.INACTIVE, 0, 0, [])
        self._saved: _State | None = None
        self._has_started = False
        self._num_trainers = 1
        self._tester: Tester | None = None
        self._body = ExitStack()
        self._items_per_sample: set[float] = set()
        self._counts_items = False  # whether the loop does that itself

    @property
    def is_loss_summed(self) -> bool:
        """Whether the test has found that the parts add up."""
        return self._state.stage is _Stage.PARTS and self._state.weightings[0] is Weighting.SUM

    # --- before a step ---

    def next_share(self, share: BatchShare) -> BatchShare:
        """Return what takes the place of the provider's `share` in the step that begins."""
        if not self._has_started:
            self._has_started = True
            self._start()
        elif self._state.stage is _Stage.TESTING:
            self._review()
        needs_no_test = share.is_whole and self._state.stage is _Stage.TESTING and not self._state.has_divided
        if needs_no_test or self._is_tested_elsewhere:
            self._state.stage = _Stage.INACTIVE
        if self._state.stage is _Stage.TESTING:
            self._state.has_divided |= self._num_trainers > 1
            if isinstance(hooks := self._dispatcher.step_hooks, ChoosesStrategy):
                hooks.ignore_step_time()
        return self.adapt(share)

    def restart(self) -> None:
        """Test the loss from the next share on, unless that is done. Another node's test no longer applies."""
        if self._state.stage in (_Stage.INACTIVE, _Stage.TESTING):
            self._state.stage = _Stage.INACTIVE
            self._has_started = False

    def adapt(self, share: BatchShare) -> BatchShare:
        """Return what takes the place of `share`, as far as that is known now."""
        if self._state.stage is _Stage.WHOLE:
            return replace(self._progress.whole_batch(), is_whole=True)
        if self._state.stage is not _Stage.TESTING:
            return share
        if self._tester is not None:
            return replace(self._progress.whole_batch(), stop=0)
        return self._trainer_share(self._ctx.rank)

    def _trainer_share(self, rank: int) -> BatchShare:
        return replace(self._progress.whole_batch(), worker=rank, num_workers=self._num_trainers, keeps_pairs=True)

    @property
    def _is_tested_elsewhere(self) -> bool:
        node = self._ctx.elastic
        record = None if node is None else node.record
        return record is not None and (len(record.members) > 1 or record.sharing != Sharing())

    def _start(self) -> None:
        plan = self._progress.plan
        batch = plan.loader_batch or 1
        # A library's batch size is that of one worker, and a node's own data is no part of a larger batch.
        is_divided = batch > 1 and not plan.is_under_library and plan.local_samples is None
        if not is_divided or plan.coupled_loss is not None or self._is_tested_elsewhere or self._ctx.uses_meta_tensors:
            return
        even_share = math.ceil(batch / self._ctx.num_workers)
        limit = plan.max_microbatch or even_share * (_SHARES_ON_CPU if self._is_on_cpu else _SHARES_ON_ACCELERATOR)
        limits = self._workers.all_gather(limit)
        counts = [count for count in range(1, len(limits)) if count * min(limits[:count]) >= batch]
        if (obstacle := self._obstacle(has_room=bool(counts) and min(limits) > 1)) is not None:
            self._report_untested(obstacle)
            return
        self._num_trainers = counts[0]
        self._tester = None
        if self._ctx.rank >= self._num_trainers:
            self._tester = Tester(self._progress, max(MIN_TESTED_SAMPLES, even_share), limit)
        num_batches = max(_MIN_BATCHES, math.ceil(NUM_TESTED_BATCHES / (len(limits) - self._num_trainers)))
        first_trial = self._progress.step + 1
        saved, self._saved = self._saved, None
        candidates = list(_CANDIDATES[plan.loss_reduction])
        if saved is not None and not set(saved.weightings) <= set(candidates):  # the script has changed
            saved = None
        self._state = saved or _State(_Stage.TESTING, first_trial, first_trial + NUM_TRIALS * num_batches, candidates)
        if self._state.stage is _Stage.TESTING and self._progress.step >= self._state.end and self._state.has_tested:
            self._conclude()

    @property
    def _is_on_cpu(self) -> bool:
        return self._dispatcher.parameters[0].is_cpu

    def _obstacle(self, *, has_room: bool) -> str | None:
        """Return why no worker can leave the steps to the others."""
        if self._workers.replica_size > 1:
            return "the model is sharded"
        if any(isinstance(module, nn.SyncBatchNorm) for module in self._progress.model.modules()):
            return "its batch norm is synchronized"
        if not (self._strategy.supports_elastic and self._dispatcher.step_hooks.has_one_model):
            return f"{self._strategy.name} needs every worker's own gradient"
        if self._dispatcher.look_ahead is not None and self._progress.step > 0 and self._saved is None:
            return "other shares would change how the resumed job looks ahead"
        return None if has_room else "max_share leaves no worker free"

    def _review(self) -> None:
        """Combine what the workers have found so far."""
        state = self._state
        tester = self._tester
        self.update_testers()
        if self._progress.step == state.first_trial and not self._allows_trials():
            return
        finding = None if tester is None else tester.finding
        allowed = state.weightings if finding is None else finding.weightings
        has_failed = finding is not None and finding.division is not Division.PARTS
        own = [
            finding is not None,
            tester is not None and tester.num_tested > 0,
            tester is not None and tester.has_doubt,
            tester is not None and tester.needs_terms,
            len(self._items_per_sample) > 0,
            len(self._items_per_sample) > 1,
            *(has_failed or weighting not in allowed for weighting in state.weightings),
        ]
        flags = [any(column) for column in zip(*self._workers.all_gather_each(own), strict=True)]
        has_passed, has_tested, has_doubt, needs_terms, shows_items, has_uneven_items, *are_rejected = flags
        state.has_passed |= has_passed
        state.has_tested |= has_tested
        state.by_terms |= needs_terms
        state.shows_items |= shows_items
        state.has_uneven_items |= has_uneven_items
        state.weightings = [each for each, rejected in zip(state.weightings, are_rejected, strict=True) if not rejected]

        is_sum = state.weightings == [Weighting.SUM] and self._progress.plan.loss_reduction is None
        if not state.weightings:
            reasons = _all_gather_text(self._workers, finding.reason if finding is not None and has_failed else "")
            self._keep_whole(next(filter(None, reasons), "no weighting of a batch's parts fits all batches"))
        elif is_sum and state.has_divided:
            self._refuse(
                "the loss is a sum over the batch, but the first steps have weighted it as a mean.\n"
                f'  give job.shard loss_reduction="sum"; or max_share={self._progress.plan.loader_batch}, if a worker '
                "can hold that many samples"
            )
        elif self._progress.step >= state.end and state.has_tested and not has_doubt:
            self._conclude()

    def update_testers(self) -> None:
        """Give them what the first worker's forward passes have written. Call between steps, and after the last."""
        if self._state.stage is not _Stage.TESTING:
            return
        tester = self._tester
        if any(self._workers.all_gather(tester is not None and tester.take_missed_writes())):
            for parameter in self._dispatcher.parameters:
                parameter.data.copy_(self._workers.broadcast([parameter.detach()])[0])
        buffers = batch_statistics(self._progress.model)
        values = self._workers.broadcast(buffers)
        for buffer, value in zip(buffers, values, strict=True):
            buffer.data.copy_(buffer if tester is None else value)

    def _allows_trials(self) -> bool:
        """If the script's collectives do not, end the test."""
        own = Communication.HARMLESS if self._tester is None else self._tester.communication
        found = Communication(int(max(self._workers.all_gather(own))))
        if found is Communication.HARMLESS:
            return True
        state = self._state
        if found is Communication.SHARES_DENOMINATOR and Weighting.DENOMINATOR in state.weightings:
            state.weightings = [Weighting.DENOMINATOR]
            state.by_terms = True
        elif found is Communication.GATHERS_SAMPLES:
            self._report_untested("the loop gathers the workers' samples")
        else:
            self._report_untested("the loop communicates before it has its loss")
        state.stage = _Stage.PARTS
        self._tester = None
        return False

    def _conclude(self) -> None:
        state = self._state
        # The graph of a compiled loss hides its denominator. Trials show it, because they run eagerly.
        if not state.shows_items and Weighting.DENOMINATOR in state.weightings:
            state.weightings.remove(Weighting.DENOMINATOR)
        if not state.weightings:
            self._refuse(
                "the loss is a mean over a varying number of items, such as tokens, but its graph does not show that "
                "number.\n  call job.set_loss_denominator(count) before the backward pass"
            )
        if not state.has_passed:
            self._report_untested("the same batch gives no repeatable gradient")
        elif state.has_uneven_items:  # otherwise samples come first, since denominators cost a wait in every pass
            state.weightings.sort(key=lambda weighting: weighting is not Weighting.DENOMINATOR)
        state.stage = _Stage.PARTS
        self._tester = None

    def _refuse(self, message: str) -> NoReturn:
        self._state.stage = _Stage.INACTIVE  # so that a corrected script is tested again when it resumes
        raise StrategyError(message)

    def _keep_whole(self, reason: str) -> None:
        plan = self._progress.plan
        has_room = all(self._workers.all_gather((plan.max_microbatch or math.inf) >= (plan.loader_batch or 0)))
        # An elastic job never stops a script, nor does a main node that has left one.
        has_several = plan.unit > 1 or self._ctx.node_role.is_elastic or may_train_alone()
        if self._state.has_divided or not (has_room and has_several):
            options = (
                "" if self._num_trainers == 1 and has_room else f", and give job.shard max_share={plan.loader_batch}"
            )
            self._refuse(
                f"{reason}, so {self._ctx.num_workers} workers would train another model than one.\n"
                "  give job.shard coupled_loss=False to let each compute the loss of its own samples; or let them take "
                f"whole batches: accumulate several with num_microbatches and job.ends_step{options}"
            )
        self._state.stage = _Stage.WHOLE
        self._tester = None
        if self._ctx.rank == 0:
            is_busy = plan.unit > 1 and self._progress.asks_for_step_ends
            remedy = "" if is_busy else ". For a speed-up, accumulate gradients, and step `if job.ends_step`"
            logger.warning("The workers take whole batches, because %s%s", reason, remedy)

    def _report_untested(self, reason: str) -> None:
        if self._ctx.rank == 0 and self._progress.plan.loss_reduction is None:
            logger.warning(
                "The loss is not tested, because %s. It must be a mean over independent samples; to confirm that, give "
                'job.shard loss_reduction="mean"',
                reason,
            )

    # --- the step ---

    def load(self, work: StepWork, item: _Item, data: LoopData[_Item]) -> tuple[StepWork, _Item]:
        """On a tester, replace the samples of the open step."""
        if self._state.stage is not _Stage.TESTING or self._tester is None or data.source is None:
            return work, item
        state = self._state
        if self._progress.step < state.first_trial:
            return self._tester.mirror(work, item, data, self._trainer_share(self._ctx.rank % self._num_trainers))
        may_begin = self._progress.step < state.end or not state.has_tested
        return self._tester.load(work, item, data, Sharing(weightings=tuple(state.weightings)), may_begin=may_begin)

    @contextmanager
    def around_body(self, work: StepWork) -> Iterator[None]:
        """Return the context in which the loop computes `work`."""
        with ExitStack() as body:
            self._body = body
            state = self._state
            if state.stage is _Stage.TESTING and work.microbatches:
                if self._tester is not None:
                    body.enter_context(self._tester.watching())
                if not self._is_on_cpu and self._progress.plan.max_microbatch is None:
                    body.enter_context(save_on_cpu())
                # Of all weightings, this is right for the most losses.
                exchanges = self._num_trainers > 1 and Weighting.DENOMINATOR in state.weightings
                self._weigh_passes(work, exchanges=exchanges, by_terms=True)
            elif state.stage is _Stage.PARTS and state.weightings[0] is Weighting.DENOMINATOR and work.microbatches:
                self._weigh_passes(work, exchanges=True, by_terms=state.by_terms)
            yield

    def _weigh_passes(self, work: StepWork, *, exchanges: bool, by_terms: bool) -> None:
        if work.is_whole:
            return
        exchanges = exchanges and not self._counts_items
        weights = PassWeights(self._progress, work.microbatches, exchanges=exchanges, by_terms=by_terms)
        self._body.callback(weights.close)
        self._body.enter_context(self._dispatcher.observing(weights))
        if self._state.stage is _Stage.TESTING:
            self._body.callback(self._items_per_sample.update, weights.items_per_sample)

    def note_items(self, count: float) -> None:
        """Call when the loop itself reports the items of the open step."""
        self._counts_items = True
        if self._tester is not None:
            self._tester.note_items(count)

    def end_body(self) -> None:
        """Call between steps. The script may have left its loop, and kept the iterator."""
        self._body.close()

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        """Return the entries for a checkpoint."""
        state = self._saved or self._state
        if state.stage is _Stage.INACTIVE:
            return {}
        plain = {"stage": state.stage.value, "weightings": [weighting.value for weighting in state.weightings]}
        return {STATE_KEY: asdict(state) | plain}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Without its entries, the test runs at the next step."""
        if (saved := state.get(STATE_KEY)) is None:
            return
        enums = {"stage": _Stage(saved["stage"]), "weightings": [Weighting(name) for name in saved["weightings"]]}
        self._saved = _State(**(saved | enums))
        self._state.stage = _Stage.INACTIVE
        self._has_started = False


def _all_gather_text(workers: Workers, text: str) -> list[str]:
    """Return the line of each worker. Nothing is pickled."""
    padded = text.ljust(1 + int(max(workers.all_gather(len(text)))))
    rows = workers.all_gather_each([ord(character) for character in padded])
    return ["".join(chr(int(code)) for code in row).rstrip() for row in rows]
