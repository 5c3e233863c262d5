"""How close honest nodes come to the audit's limit while a model trains, and how far faulty ones exceed it."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.common.results import Header, Outputs
from geartrain.common.sharing import AuditReport, StepSummary, audit_difference
from geartrain.core.task.verification.rehearsal import Conditions, WatchedStep
from geartrain.core.task.verification.split import SplitTest
from tests.fake_cuda.processes import with_fake_gpu

AUDITS = 100
STEPS_BETWEEN = 3
CLASSES = 8


def _classifier() -> nn.Module:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, CLASSES)
    )


def _narrow_classifier() -> nn.Module:
    """A ReLU that rounding turns off matters most here."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 12), nn.ReLU(), nn.Linear(12, CLASSES))


def _convolutions() -> nn.Module:
    blocks = [nn.Sequential(nn.Conv1d(8, 8, 3, padding=1), nn.BatchNorm1d(8), nn.ReLU()) for _ in range(4)]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(64, CLASSES))


def _transformer() -> nn.Module:
    layers = [nn.TransformerEncoderLayer(16, 2, 32, batch_first=True, norm_first=True) for _ in range(4)]
    return nn.Sequential(nn.Linear(8, 16), *layers, nn.Flatten(), nn.Linear(128, CLASSES))


def _loss(model: nn.Module, inputs: Tensor, **options: float) -> Tensor:
    outputs = model(inputs.to(next(model.parameters()))).float()
    return nn.functional.cross_entropy(outputs, inputs[:, 0].argmax(1).to(outputs.device), **options)


def _under_autocast(model: nn.Module, inputs: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        return _loss(model, inputs)


OtherNode = Callable[[nn.Module, Tensor], Tensor]

NODES: dict[str, tuple[torch.dtype | str, OtherNode]] = {
    "a fake GPU": ("cuda", _loss),
    "float64": (torch.float64, _loss),
    "bfloat16 autocast": (torch.float32, _under_autocast),
    "bfloat16 weights": (torch.bfloat16, _loss),
    "fault: label smoothing 0.02": (torch.float32, lambda model, inputs: _loss(model, inputs, label_smoothing=0.02)),
    "fault: half the loss, autocast": (torch.float32, lambda model, inputs: _under_autocast(model, inputs) / 2),
}


def _summarize(model: nn.Module, kind: torch.dtype | str, loss_of: OtherNode, inputs: Tensor) -> StepSummary:
    replica = copy.deepcopy(model).to(kind)
    step = WatchedStep(replica, list(replica.parameters()), Conditions.PORTABLE, seed=0)
    loss = loss_of(replica, inputs)
    step.recorder.observe(loss)
    loss.backward()
    summary = step.end().summary
    assert summary is not None
    return summary


def _differences(make_model: Callable[[], nn.Module], count: int) -> dict[str, list[float]]:
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    tests = {name: SplitTest() for name in NODES}
    differences: dict[str, list[float]] = {name: [] for name in NODES}
    for _ in range(count):
        inputs = torch.randn(16, 8, 8)
        main = _summarize(model, torch.float32, _loss, inputs)
        for name, test in tests.items():
            summary = _summarize(model, *NODES[name], inputs)
            test.note(summary)
            report = AuditReport(summary=summary, usual_norm=test.usual_norm, usual_loss=test.usual_loss)
            differences[name].append(audit_difference(main, report))
        for _ in range(STEPS_BETWEEN):
            _loss(model, torch.randn(64, 8, 8)).backward()
            optimizer.step()
            optimizer.zero_grad()
    return differences


def limits(quick: bool) -> Outputs:
    models = [_classifier, _convolutions, _transformer, _narrow_classifier]
    results = [with_fake_gpu(partial(_differences, make_model, 2 if quick else AUDITS)) for make_model in models]
    yield Header("the other node", "audits", "least", "most", "failed", "failed twice in a row")
    for name in NODES:
        values = [value for result in results for value in result[name]]
        twice = sum(min(pair) > 1 for result in results for pair in itertools.pairwise(result[name]))
        yield name, len(values), f"{min(values):.2g}", f"{max(values):.2g}", sum(value > 1 for value in values), twice
