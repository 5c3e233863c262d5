"""Chooses the nodes, the layout and the exchange together, by the predicted time to the final quality."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import cached_property

from geartrain.auto import rule
from geartrain.auto.candidates import AutoCandidate, CandidateSearch
from geartrain.auto.job import AutoJob
from geartrain.auto.local_steps import LocalSteps
from geartrain.auto.methods import MethodSearch
from geartrain.auto.subsets import NodeSubsets, Ranks
from geartrain.common.errors import InsufficientMemoryError
from geartrain.common.units import format_memory
from geartrain.simulator.costs.terms import local_batch_sizes


class AutoSearch:
    """The search for one job. Raises `ConfigurationError` if even `ddp` is invalid for it.

    Attributes:
        plain: The prediction of `ddp` on all workers.
    """

    def __init__(self, job: AutoJob) -> None:
        self._job = job
        self._subsets = NodeSubsets(job)
        self._searches: dict[Ranks, list[CandidateSearch]] = {}
        self.plain = self._searches_on(job.all_ranks)[0].plain

    @cached_property
    def single_machine(self) -> AutoCandidate | None:
        """The fastest exact candidate on one node, or None if the model fits on none."""
        candidates = self._find_exact(self._subsets.single_machines(), [])
        return _apply_rule(candidates) if candidates else None

    def best(self) -> AutoCandidate:
        """Return the candidate to train with. Raises `InsufficientMemoryError` if there is none."""
        candidates = list(self._exact_candidates)
        if self._job.exact:
            return _apply_rule(candidates)
        time_to_beat = _shortest_time(candidates) / rule.TOLERANCE
        for ranks in reversed(self._worker_sets):  # the rule prefers the earlier of similar candidates
            if self._subsets.ideal_step_time(ranks) < time_to_beat:
                for search in self._searches_on(ranks):
                    candidates += search.four_bits(time_to_beat)
        best = _apply_rule(candidates)
        exact = self.best_exact()
        saved_seconds = (exact.time_to_quality - best.time_to_quality) * (self._job.steps or math.inf)
        if self._job.is_real and saved_seconds < rule.MIN_SAVED_SECONDS:
            return exact
        return best

    def suggest_local_steps(self, best: AutoCandidate) -> LocalSteps | None:
        """Return a setting of `local_sgd` on all workers that would be much faster than `best`, if there is one."""
        if self._job.exact or not self._job.can_look_ahead:  # what rules out look-ahead rules out local steps too
            return None
        return self._searches_on(self._job.all_ranks)[-1].suggest_local_steps(best.time_to_quality)

    def best_exact(self) -> AutoCandidate:
        """Return the best exact candidate. Raises `InsufficientMemoryError` if there is none."""
        return _apply_rule(self._exact_candidates)

    def simplest(self) -> AutoCandidate:
        """Return an exact candidate on all workers that fits. Raises `InsufficientMemoryError` if there is none."""
        search = self._searches_on(self._job.all_ranks)[0]
        candidate = search.replicated or search.split()
        if candidate is None:
            raise self._memory_error()
        return candidate

    @cached_property
    def _worker_sets(self) -> list[Ranks]:
        """The sets of workers that may train, besides a single machine."""
        if self._job.reason_to_keep_all_nodes:
            return [self._job.all_ranks]
        return self._subsets.several_machines() or [self._job.all_ranks]

    @cached_property
    def _exact_candidates(self) -> list[AutoCandidate]:
        # The single machine comes first, so that the rule takes more nodes only if they are clearly faster.
        candidates = []
        if self.single_machine is not None and not self._job.reason_to_keep_all_nodes:
            candidates.append(self.single_machine)
        candidates = self._find_exact(self._worker_sets, candidates)
        method = self._find_method(candidates)
        if method is not None:
            candidates.append(method)
        if not candidates:
            raise self._memory_error()
        return candidates

    def _find_method(self, known: list[AutoCandidate]) -> AutoCandidate | None:
        """Return a strategy that clearly beats `known`, if communication or memory limits the job."""
        plain = self.plain
        is_limited = plain.verdict != "fits" or plain.step_time > rule.TOLERANCE * plain.compute
        if not is_limited or not self._job.can_use_methods:
            return None
        time_to_beat = _shortest_time(known)
        searches = []
        for ranks in self._worker_sets:
            if len(ranks) > 1 and rule.TOLERANCE * self._subsets.ideal_step_time(ranks) < time_to_beat:
                searches += self._searches_on(ranks)
        replicated = [each for each in known if each.has_spare_memory and not each.strategy.splits_model]
        fastest = min(replicated, key=lambda candidate: candidate.time_to_quality, default=None)
        methods = MethodSearch(self._job, time_to_beat=time_to_beat, replicated=fastest)
        return methods.best(searches)

    def _find_exact(self, worker_sets: list[Ranks], known: list[AutoCandidate]) -> list[AutoCandidate]:
        """Return `known`, followed by the exact candidates that may be faster, the simplest first."""
        candidates = list(known)
        for ranks in worker_sets:
            if rule.TOLERANCE * self._subsets.ideal_step_time(ranks) >= _shortest_time(candidates):
                continue
            for search in self._searches_on(ranks):
                if search.replicated is None:
                    continue
                candidates.append(search.replicated)
                overlapped = search.with_small_buckets(search.replicated)
                if overlapped is not None:
                    candidates.append(overlapped)

        # Splitting a model restricts the user's code, so it must be needed or gain much.
        time_to_beat = _shortest_time(each for each in candidates if each.has_spare_memory) / rule.MIN_GAIN
        for ranks in worker_sets:
            if self._subsets.ideal_step_time(ranks) >= time_to_beat:
                continue
            for search in self._searches_on(ranks):
                split = search.split(time_to_beat)
                if split is not None:
                    candidates.append(split)
                    time_to_beat = split.time_to_quality / rule.TOLERANCE
        return candidates

    def _searches_on(self, ranks: Ranks) -> list[CandidateSearch]:
        """Return a search with the cluster's batch split and, if that may be faster, one with shares by speed."""
        if ranks in self._searches:
            return self._searches[ranks]
        job = self._job
        cluster = job.placement.cluster
        searches = [CandidateSearch(job, ranks, cluster)]
        is_split_given = "batch_split" in cluster.model_fields_set
        if not is_split_given and len(searches[0].placement.representative_ranks) > 1:
            by_speed = CandidateSearch(job, ranks, cluster.model_copy(update={"batch_split": "speed"}))
            is_faster = rule.TOLERANCE * by_speed.plain.compute <= searches[0].plain.compute
            if is_faster and job.accepts_unequal_shares(min(local_batch_sizes(by_speed.placement, job.batch))):
                searches.append(by_speed)
        self._searches[ranks] = searches
        return searches

    def _memory_error(self) -> InsufficientMemoryError:
        job = self._job
        peaks = [self.plain.peak_memory]
        for searches in self._searches.values():
            for search in searches:
                peaks += [prediction.peak_memory for prediction in search.too_large]
        usage = min((peak.limiting_usage for peak in peaks), key=lambda usage: usage.required / usage.capacity)
        need = f"it needs {format_memory(usage.required)} of a device's {format_memory(usage.capacity)}"
        if job.needs_replica_per_node:
            where = "on no node" if self.single_machine is None else "on only some nodes"
            message = (
                f"the model fits {where} of this elastic job, in which each node holds all of it: {need}.\n"
                "  start the nodes with torchrun instead, where auto can split the model into a pipeline"
            )
            if self.single_machine is not None:
                message += ", or leave out the nodes with the least memory"
        else:
            message = (
                f"the model fits in no layout that auto tries: {need}.\n"
                "  give more workers, or let `geartrain predict --strategies auto` try further layouts"
            )
        return InsufficientMemoryError(message, required_bytes=usage.required, available_bytes=usage.capacity)


def _shortest_time(candidates: Iterable[AutoCandidate]) -> float:
    return min((candidate.time_to_quality for candidate in candidates), default=math.inf)


def _apply_rule(candidates: list[AutoCandidate]) -> AutoCandidate:
    return candidates[rule.choose([candidate.estimate for candidate in candidates])]
