"""A node of an `ElasticJob`: `gt.train` with steps that sleep, and a trace of what it does."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.faults import elastic_reference as reference
from geartrain.common.job_record import JobRecord
from geartrain.core.elastic import Loop, LoopSetup
from geartrain.core.model.local_shards import local_tensor
from geartrain.elastic.join import is_main_by_default
from geartrain.elastic.node import Node
from geartrain.elastic.participant import Participant
from geartrain.elastic.rounds import NodeRounds
from geartrain.elastic.session import StepPhase
from geartrain.elastic.state import SharedTensors
from geartrain.trainer.loop.elastic_work import ElasticWorkSource


class NodeTracer:
    """Appends this node's `TraceEntry` values to the job's trace, and waits where `ElasticJob.hold` asks for it.

    Callbacks see neither shares nor rounds, so it wraps methods of the loop. It changes no argument and no result.

    Attributes:
        share: This node's fraction of the global batch.
        must_fail: Whether `ElasticJob.raise_error` has asked for an exception in the current step.
    """

    def __init__(self, folder: Path, name: str) -> None:
        self.folder = folder
        self.share = 0.0
        self.must_fail = False
        self._name = name
        self._node: Node | None = None
        _observe(Node, "begin", after=self._on_begin)
        _observe(NodeRounds, "start_round", after=lambda *_: self._wait_if_held("exchange"))
        _observe(NodeRounds, "finish_round", before=lambda *_: self._wait_if_held("acknowledgement"))
        _observe(Node, "end_step", after=lambda _: self._write("step"))
        _observe(Node, "begin_step", after=self._on_work)
        _observe(ElasticWorkSource, "state_dict", after=lambda _: self._write("save"))
        _observe(SharedTensors, "pack", after=lambda *_: self._wait_if_held("upload"))
        _observe(Participant, "adopt", before=self._on_load)

    def _on_begin(self, node: Node, loop: Loop, setup: LoopSetup) -> None:
        self._node = node
        self._model = setup.model
        _observe(loop, "on_commit", after=self._on_commit)
        self._write("start")

    def _on_work(self, node: Node) -> None:
        assignment = node._position.assignment
        if node._position.phase is not StepPhase.IN_STEP:
            return
        self.share = assignment.fraction
        self.must_fail = self.share > 0 and (self.folder / f"error-{self._name}").exists()
        if self.must_fail:
            return
        self._write("work", share=(assignment.start, assignment.stop))
        self._wait_if_held("step")

    def _on_commit(self, record: JobRecord) -> None:
        self._write("commit", round_id=record.state_id, members=list(record.reports))

    def _on_load(self, *_: object) -> None:
        self._write("load")
        self._wait_if_held("download")

    def _wait_if_held(self, point: str) -> None:
        request = self.folder / f"hold-{self._name}-{point}"
        if self._node is not None and request.exists():
            self._write("held")
            while request.exists():
                time.sleep(0.05)

    def _write(self, kind: str, **fields: Any) -> None:
        if self._node is None or os.environ.get("RANK", "0") != "0":
            return
        entry = reference.TraceEntry(
            kind=kind,
            node=self._name,
            launch=self._node.id,
            time=time.monotonic(),
            step=self._node.step,
            checksum=reference.checksum(local_tensor(next(self._model.parameters()))),
            **fields,
        )
        with open(self.folder / "trace", "a") as file:
            file.write(json.dumps(asdict(entry)) + "\n")


def _observe(
    owner: object, name: str, *, before: Callable[..., None] | None = None, after: Callable[..., None] | None = None
) -> None:
    method = getattr(owner, name)

    def observed(*args: Any, **kwargs: Any) -> Any:
        if before is not None:
            before(*args)
        result = method(*args, **kwargs)
        if after is not None:
            after(*args)
        return result

    setattr(owner, name, observed)


def train(
    tracer: NodeTracer, *, batch_seconds: float = 0.4, task: Mapping[str, Any] | None = None, **options: Any
) -> None:
    """Train until the job's length or `ElasticJob.finish`.

    Args:
        batch_seconds: How long this node would sleep for a whole global batch.
        task, options: Further arguments of `gt.Task` and of `gt.train`.
    """

    def loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
        if tracer.must_fail and os.environ.get("RANK", "0") == "0":
            raise OSError("the sample cannot be read")
        if model.training:
            time.sleep(batch_seconds * tracer.share)
        return reference.loss(model, batch)

    def stop_on_request(metrics: gt.StepMetrics) -> gt.Action | None:
        request = tracer.folder / "stop"
        if is_main_by_default() and request.exists() and metrics.step >= int(request.read_text()):
            return gt.Action.STOP
        return None

    arguments = {
        "model": reference.build_model,
        "train_data": TensorDataset(reference.INPUTS, reference.TARGETS),
        "loss": loss,
        "optimizer": reference.build_optimizer,
        "lr_scheduler": reference.build_scheduler,
        **(task or {}),
    }
    options.setdefault("steps", 100_000)
    print(gt.train(gt.Task(**arguments), batch=reference.BATCH, resume=True, callbacks=stop_on_request, **options))
