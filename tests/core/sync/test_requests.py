"""Workers that share only a c10d store act on every request after the same step."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from geartrain.core.control_plane import CoordinationMessage
from geartrain.core.sync import requests
from geartrain.core.sync.requests import RealTimeAgreement, StepRequest, VirtualTimeAgreement
from geartrain.runtime.launch.control_plane import StoreCoordinationLog

WORKERS = 3


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_drifting_workers_agree_on_every_request(clock, seed, monkeypatch):
    monkeypatch.setattr(requests, "_IDLE_POLL_SECONDS", 0.003)
    store = dist.HashStore()
    control_plane = SimpleNamespace(
        open_coordination_log=lambda name: StoreCoordinationLog(store, None, name), is_preempted=lambda: False
    )

    def train(rank):
        rng = random.Random(seed * WORKERS + rank)
        ctx = SimpleNamespace(rank=rank, num_workers=WORKERS, control_plane=control_plane, elastic=None)
        agreement = RealTimeAgreement(ctx, 0, 0.0) if clock == "real" else VirtualTimeAgreement(ctx, 0)
        planned = {
            rng.randrange(1, 5): StepRequest("checkpoint"),
            rng.randrange(5, 10): StepRequest("stop"),
            rng.randrange(20, 25): StepRequest("preemption"),
        }
        history = []
        with closing(agreement):
            for steps in range(1, 10_000):
                agreement.begin_step()
                time.sleep(rng.uniform(0, 0.001 * (rank + 1)))
                agreement.end_step(steps)
                if steps in planned:
                    agreement.post(planned[steps])
                due = agreement.take_due(steps, expects_request=rng.random() < 0.3)
                history += [(steps, kind) for kind in sorted(due)]
                if "preemption" in due:
                    break
        return history

    with ThreadPoolExecutor(WORKERS) as pool:
        first, *others = pool.map(train, range(WORKERS))
    assert others == [first] * (WORKERS - 1)
    assert {kind for _, kind in first} >= {"checkpoint", "preemption"}


def test_text_from_the_store_builds_only_messages():
    request = StepRequest("stop", steps=4)
    assert CoordinationMessage.from_json(request.to_json()) == request
    with pytest.raises(KeyError):
        CoordinationMessage.from_json('["Popen", {"args": "true"}]')
