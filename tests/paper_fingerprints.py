"""Computes the fingerprint of a paper's experiment, by which a test notices that its record is out of date.

It consists of:

- what the short form simulates, trains and finds;
- the settings that the short form replaces or skips: recipes, the defaults of `Lab.pick`, the experiment's constants,
  and the models and clusters that these name;
- the fingerprint of each strategy that the README lists or a recipe trains, since the short form ends within a period.
  Of exact strategies other than `ddp`, it has only the options.

It leaves out wording, such as titles, labels and sources.
"""

import hashlib
import math
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Set
from dataclasses import astuple, fields, is_dataclass
from functools import cache
from unittest.mock import patch

from pydantic import BaseModel

from geartrain.core.strategy import Strategy
from geartrain.papers.catalog import load_experiment, run_experiment
from geartrain.papers.readme import paper_folder
from geartrain.papers.result import Reproduction
from geartrain.papers.shared import recipe
from geartrain.papers.shared.findings import BarPlot, LinePlot
from geartrain.papers.shared.fingerprint import (
    SETTING,
    changed_values,
    option_values,
    run_values,
    strategy_fingerprint,
    task_values,
)
from geartrain.papers.shared.lab import Lab
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.parsing import preset_files
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.models.shipped_traces import TRACES_FOLDER, TRACES_SUFFIX
from geartrain.simulator.runs.arguments import resolve_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies import parse
from tests.conformance.cases import SPECIALIZED_TASKS

MAX_TEXT_LENGTH = 70
MAX_SHOWN_CHANGES = 20
PROSE_FIELDS = {"source", "summary"}


def run_short_form(name: str) -> tuple[Reproduction, dict[str, float]]:
    """Return the result of the paper's short form, and its fingerprint."""
    lab = RecordingLab()
    add_method = recipe.Outcome.add

    def note_and_add_method(outcome, lab, label, *args, **kwargs):
        add_method(outcome, lab, label, *args, **kwargs)
        lab.note_method(outcome, label)

    with patch.object(recipe.Outcome, "add", note_and_add_method):
        result = run_experiment(name, lab)
    lab.note_findings(result.findings)
    lab.note_constants(load_experiment(name), recipe)
    for path in paper_folder(name).glob("*.csv"):
        lab.note_published_figures(path)
    trained = {parse(strategy).name for strategy in lab.strategies}
    lab.strategies.update(set(result.paper.strategies) - trained)
    return result, lab.as_fingerprint()


def explain_changes(name: str, recorded: Mapping[str, float], current: Mapping[str, float]) -> str:
    """Return what has changed since the paper's record was made and what to do, or "" if nothing has."""
    changes = changed_values(recorded, current)
    if not changes:
        return ""
    if len(changes) > MAX_SHOWN_CHANGES:
        changes[MAX_SHOWN_CHANGES:] = [f"and {len(changes) - MAX_SHOWN_CHANGES} more"]
    lines = [f"The record of {name} is out of date. Regenerate it with `make papers NAMES={name}`. What changed:"]
    return "\n  ".join(lines + changes)


class RecordingLab(Lab):
    """Runs a short form, and notes what it measures and which settings the default length has instead."""

    def __init__(self):
        super().__init__("short")
        self.strategies = {"ddp"}  # It covers the network, which a short form on one worker does not use.
        self._values = defaultdict(set)
        self._texts = set()
        self._wording = set()
        self._num_methods = 0

    def pick(self, *, short, default, **other_lengths):
        self._note(f"choice {self._describe(default)}", 1)
        return super().pick(short=short, default=default, **other_lengths)

    def simulate(self, job, strategy, *args, **kwargs):
        step = super().simulate(job, strategy, *args, **kwargs)
        subject = abbreviate(f"{step.spec.workload.name.partition(':')[0]} with {strategy}")
        self._note(f"simulated seconds of {subject}", step.step_time)
        self._note(f"bytes sent for {subject}", step.bytes_per_rank)
        return step

    def train(self, job, strategy, *args, **kwargs):
        trained = super().train(job, strategy, *args, **kwargs)
        for name, value in run_values(trained.runs[0]).items():
            self._note(f"{name} of {trained.runs[0].setup.task} with {strategy}", value)
        return trained

    def note_method(self, outcome, label):
        """Note the whole training of a recipe's method, of which the short form takes only the first steps."""
        self._num_methods += 1
        self._wording.update([label, *astuple(outcome.recipe.sources)])
        method = outcome.recipe.methods[label]
        job = outcome.recipe.training_job(method)
        self.strategies.add(method.strategy)
        subject = f"method {self._num_methods}"
        self._note(f"target of {subject}", outcome.recipe.target or 0)
        self._note(f"{subject} is {self._describe(method)}", 1)
        for name, value in changed_fields(job).items():
            self._note(f"{subject} trains with {name}={self._describe(value)}", 1)
        for name, value in task_values(job.task, job.steps).items():
            self._note(f"{name} of {subject}", value)

    def note_findings(self, findings):
        """Note the results that depend on no seed. They cover cost models, which an experiment calls directly."""
        for number, estimate in enumerate(findings.estimates, 1):
            self._wording.update([estimate.name, estimate.published, estimate.note])
            for figure in re.findall(r"\d+(?:\.\d+)?", estimate.published):
                self._note(f"published figure of estimate {number}", float(figure))
            if not estimate.seeds and estimate.value is not None:
                self._note(f"value of estimate {number}", estimate.value)
        if findings.headline and not findings.headline.seeds and findings.baseline.value is not None:
            self._note("value of the baseline", findings.baseline.value)
        if self._num_methods:  # its plots show accuracies, which rounding makes jump
            return
        for number, plot in enumerate(findings.plots, 1):
            if isinstance(plot, BarPlot):
                self._note(f"sum of plot {number}", sum(map(abs, plot.bars.values())))
            elif isinstance(plot, LinePlot):
                for line, points in enumerate(plot.lines.values(), 1):
                    self._note(f"sum of line {line} in plot {number}", sum(abs(y) for _, y in points))

    def note_constants(self, *modules):
        """Note the constants by value alone, so that they may be renamed, and new ones may be extracted."""
        texts = Counter()
        for module in modules:
            for name, value in vars(module).items():
                is_wording = isinstance(value, recipe.Sources) or (isinstance(value, str) and value in self._wording)
                if name.isupper() and not is_wording:
                    texts[self._describe(value)] += 1
        for text, count in texts.items():
            for number in range(1, count + 1):
                self._note(numbered(SETTING + text, number), 1)

    def note_published_figures(self, path):
        self._note(f"figures {abbreviate(' '.join(path.read_text(encoding='utf-8').split()))}", 1)

    def as_fingerprint(self):
        """Return all that was noted. Neither the order of the measurements nor their repetition matters."""
        fingerprint = {}
        for name, values in self._values.items():
            for number, value in enumerate(sorted(values), 1):
                fingerprint[numbered(name, number)] = value
        for text in self._texts:
            fingerprint |= preset_values(text.partition(":")[0])
        for strategy in self.strategies:
            for name, value in cached_strategy_fingerprint(strategy).items():
                fingerprint[f"{name} in the probe of {strategy}"] = value
        return {name: float(f"{value:.7g}") for name, value in sorted(fingerprint.items())}

    def _note(self, name, value):
        if math.isfinite(value):
            self._values[name].add(float(value))

    def _describe(self, value):
        return abbreviate(describe(value, self._texts))


def describe(value, texts):
    """Return a setting as text without names of classes or functions, and add the strings in it to `texts`."""
    if isinstance(value, str):
        texts.add(value)
        return value
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, int | Strategy | None):
        return str(value)
    if isinstance(value, Workload):
        flop = sum(layer.forward_flop for layer in value.layers)
        return f"{value.name} with {value.num_parameters} parameters and {flop:.3g} FLOP"
    if isinstance(value, BaseModel):
        changed = value.model_dump(exclude_defaults=True)
        return describe(without_prose(changed), set())
    if isinstance(value, recipe.PaperRecipe):
        settings = changed_fields(value) | {"methods": list(value.methods.values())}
        del settings["title"], settings["sources"]
        return describe(settings, texts)
    if is_dataclass(value) and not isinstance(value, type):
        return describe(changed_fields(value), texts)
    if isinstance(value, Mapping):
        return "(" + ", ".join(f"{describe(key, texts)}={describe(item, texts)}" for key, item in value.items()) + ")"
    if isinstance(value, Set):
        return describe(sorted(describe(item, texts) for item in value), texts)
    if isinstance(value, list | tuple | range):
        return "(" + ", ".join(describe(item, texts) for item in value) + ")"
    return "an object"


def changed_fields(instance):
    """Return the fields of a dataclass that differ from their defaults, so that a new field changes nothing."""
    changed = {}
    for field in sorted(fields(instance), key=lambda field: field.name):
        value = getattr(instance, field.name)
        if field.compare and (type(value) is not type(field.default) or value != field.default):
            changed[field.name] = value
    return changed


def without_prose(data):
    if isinstance(data, dict):
        return {key: without_prose(data[key]) for key in sorted(data) if key not in PROSE_FIELDS}
    if isinstance(data, list | tuple):
        return [without_prose(item) for item in data]
    return data


def abbreviate(text):
    if len(text) <= MAX_TEXT_LENGTH:
        return text
    return f"{text[: MAX_TEXT_LENGTH - 12]}... {hashlib.sha256(text.encode()).hexdigest()[:8]}"


def numbered(name, number):
    return name if number == 1 else f"{name} #{number}"


@cache
def preset_values(name):
    """Return the fingerprint of the model or cluster of this name, or an empty one if there is none."""
    if name in preset_files("presets"):
        return {f"{SETTING}{name}={abbreviate(describe(load_cluster(name), set()))}": 1.0}
    if name not in shipped_models():
        return {}
    cluster = load_cluster("dgx-a100")
    seconds = step_times(resolve_workload(name, cluster), cluster.nodes[0].device, 8).total
    return {f"compute seconds of {name}": seconds}


@cache
def shipped_models():
    return {path.name.removesuffix(TRACES_SUFFIX) for path in TRACES_FOLDER.glob(f"*{TRACES_SUFFIX}")}


@cache
def cached_strategy_fingerprint(strategy):
    parsed = parse(strategy)
    if parsed.effect == "exact" and strategy != "ddp":  # It learns like ddp, and the short form times it.
        return option_values(parsed)
    make_task = SPECIALIZED_TASKS.get(parsed.name)
    return strategy_fingerprint(strategy, make_task() if make_task else None)
