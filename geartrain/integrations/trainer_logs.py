"""Makes what a `Trainer` and TRL count and log describe the whole step of an elastic job.

The values of each micro-batch are taken from the trainer before its backward pass, travel with the step's round, and
return to the trainer as the job's. So they cost no exchange of their own, and with look-ahead they are a step late.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from statistics import fmean
from typing import Any

import torch
from transformers import Trainer

from geartrain.attach.elastic.metrics import JobMetrics
from geartrain.attach.sharded_loader import LoadedStep

_IGNORED_LABEL = -100
_TOKEN_MEANS = ("entropy", "mean_token_accuracy", "logits/chosen", "logits/rejected")
_EXTREMES = {"min_reward": min, "max_reward": max}
"""Those of TRL's metrics that are not means over samples, besides `num_tokens`."""

_MEAN_PREFIX = "mean of "
_WEIGHT_PREFIX = "weight of "
_PADDED_PART = "padded part"
_WHOLE = "steps in whole batches"


class TrainerLogs:
    """The logs of one trainer. TRL keeps a list of values for each name in `_metrics`, and logs their means."""

    def __init__(self, trainer: Any, job_metrics: JobMetrics) -> None:
        self._trainer = trainer
        self._job_metrics = job_metrics
        self._is_trl = isinstance(getattr(trainer, "_metrics", None), dict) and "train" in trainer._metrics
        self._own = defaultdict[str, list[Any]](list)  # of the open step
        self._tokens_before = 0

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Keep what the trainer notes during this block out of its logs. Call `add_microbatch` within it."""
        if not self._is_trl:
            yield
            return
        trainer = self._trainer
        logged = trainer._metrics["train"]
        trainer._metrics["train"] = defaultdict(list)
        self._tokens_before = getattr(trainer, "_total_train_tokens", 0)
        try:
            yield
        finally:
            trainer._metrics["train"] = logged
            trainer._total_train_tokens = self._tokens_before

    def add_microbatch(self, step: LoadedStep, index: int) -> None:
        """Call on all workers between its forward and its backward pass."""
        batch = step.batches[index]
        microbatch = step.microbatches[index]
        trainer = self._trainer
        sums = {"input tokens": self._count_input_tokens(batch), "flos": float(trainer.floating_point_ops(batch))}
        if self._is_trl:
            sums["tokens"] = getattr(trainer, "_total_train_tokens", 0) - self._tokens_before
            trainer._total_train_tokens = self._tokens_before
            self._add_means(batch, microbatch.weight, is_whole=step.is_whole)
        if microbatch.weight > 0:  # otherwise it only repeats another worker's samples
            if trainer.args.process_index > 0:  # the trainer has gathered the tokens of the node's workers
                sums = {"flos": sums["flos"]}
            self._job_metrics.add_sums(sums)
        if 0 < microbatch.weight < 1 and not step.is_whole and isinstance(batch, Mapping) and "attention_mask" in batch:
            origin = step.job_samples.batch_of(microbatch.samples)
            self._job_metrics.add_note([_PADDED_PART, [step.index, origin, len(microbatch.samples), sums["flos"]]])

    def _count_input_tokens(self, batch: Any) -> float:
        state = self._trainer.state
        before = state.num_input_tokens_seen
        if hasattr(Trainer, "_track_num_input_tokens"):
            Trainer._track_num_input_tokens(self._trainer, batch)
        count, state.num_input_tokens_seen = state.num_input_tokens_seen - before, before
        return float(count)

    def _add_means(self, batch: Any, fraction: float, *, is_whole: bool) -> None:
        noted = self._trainer._metrics["train"]
        if is_whole and fraction > 0:
            self._job_metrics.add_sums({_WHOLE: fraction})
        for name, values in noted.items():
            self._own[name] += values
            if fraction == 0 or name == "num_tokens" or not values:
                continue
            if name in _EXTREMES and not is_whole:
                self._job_metrics.add_note([name, fmean(values)])
            weight = fraction if is_whole else _count_items(name, batch) or fraction
            self._job_metrics.add_sums({_MEAN_PREFIX + name: weight * fmean(values), _WEIGHT_PREFIX + name: weight})
        noted.clear()

    def log_step(self, num_batches: int) -> None:
        """Give the trainer what the job has committed. Between two rounds, a mean is that of this worker.

        Args:
            num_batches: For how many the trainer would have noted values in this step if it trained alone.
        """
        trainer = self._trainer
        sums = self._job_metrics.take_sums()
        notes = self._job_metrics.take_notes()
        trainer.state.num_input_tokens_seen += round(sums.get("input tokens", 0))
        flos = sums.get("flos", 0) + _saved_padding([value for key, value in notes if key == _PADDED_PART])
        trainer.current_flos += flos / trainer.args.world_size  # it adds those of its workers
        if not self._is_trl:
            return
        logged = trainer._metrics["train"]
        trainer._total_train_tokens += round(sums.get("tokens", 0))
        means = {
            name: sums[_MEAN_PREFIX + name] / weight
            for key, weight in sums.items()
            if (name := key.removeprefix(_WEIGHT_PREFIX)) != key
        }
        if _WHOLE not in sums and {"rewards/chosen", "rewards/rejected"} <= means.keys():
            means["rewards/margins"] = means["rewards/chosen"] - means["rewards/rejected"]  # a part may lack either
        for name in {**self._own, **means}:
            if name == "num_tokens":
                logged[name] = [trainer._total_train_tokens]
            elif parts := [value for key, value in notes if key == name]:
                logged[name] += [_EXTREMES[name](parts)] * num_batches
            elif name in means:  # a batch without chosen answers, for example, notes nothing about them
                fraction = sums[_WEIGHT_PREFIX + name] / sums[_WHOLE] if _WHOLE in sums else 1
                logged[name] += [means[name]] * max(1, round(fraction * num_batches))
            elif own := self._own[name]:
                logged[name] += [fmean(own)] * num_batches
        self._own.clear()


def _saved_padding(parts: Sequence[Sequence[float]]) -> float:
    """Return the operations that the parts have saved, because each was padded only to its own longest sample."""
    widest = defaultdict[tuple[float, float], float](float)
    for step, origin, rows, flos in parts:
        widest[step, origin] = max(widest[step, origin], flos / rows)
    return sum(widest[step, origin] * rows - flos for step, origin, rows, flos in parts)


def _count_items(name: str, batch: Any) -> float | None:
    """Return over how many tokens or answers a metric is a mean, unless those are all samples or are not known."""
    if not isinstance(batch, Mapping):
        return None
    if "labels" in batch:
        return float((batch["labels"][..., 1:] != _IGNORED_LABEL).sum()) if name in _TOKEN_MEANS else None
    if "completion_mask" not in batch:
        return None
    mask = batch["completion_mask"][..., 1:]
    kind = name.partition("/")[2]
    if kind in ("chosen", "rejected") and "label" in batch:  # unpaired preferences
        mask = mask[torch.as_tensor(batch["label"], device=mask.device).bool() == (kind == "chosen")]
        return float(mask.sum() if name in _TOKEN_MEANS else len(mask))
    if name != "entropy":  # the chosen answers, and then the rejected ones
        mask = mask.chunk(2)[-1 if kind == "rejected" else 0]
    return float(mask.sum()) if name in _TOKEN_MEANS else None
