"""The program of each host in test_node_disks.py."""

import json
import os
import shutil
import signal
import sys
import threading
import time
from contextlib import chdir
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.checkpoint import writer
from geartrain.common.errors import ConfigurationError, PreemptedError
from geartrain.compare.conformance import preflight
from geartrain.simulator.runs import stage_memory
from tests.trainer.run.chosen_ranks import choosing_ranks

RANK = int(os.environ["RANK"])
INPUTS = torch.linspace(-1, 1, 512).view(64, 8).sin()
PIPELINE = "pipeline:num_microbatches=2,split_points=1"


def make_task(width=8, model=None, **options):
    return gt.Task(
        model=model or (lambda: nn.Sequential(nn.Linear(8, width), nn.Linear(width, width), nn.Linear(width, 1))),
        train_data=list(INPUTS),
        loss=lambda model, batch: (model(batch) - 1).square().mean(),
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
        **options,
    )


def train(name, hosts, strategy, steps, task=None, **options):
    """Train with `hosts[RANK]` as this process's disk."""
    folder = Path(name, hosts[RANK])
    folder.mkdir(parents=True, exist_ok=True)
    with chdir(folder):
        options = {"batch": 8, "out": "run", "resume": True, "checkpoint_every": 3, **options}
        return gt.train(task or make_task(), strategy=strategy, steps=steps, **options)


def summary(result):
    return {
        "resumed_from": result.resumed_from,
        "losses": [result.quality.losses[step] for step in sorted(result.quality.losses)],
    }


def resume(strategy, name):
    whole = train("whole", ["shared"] * 2, strategy, 12)
    train(name, "ab", strategy, 6)
    if name == "first is behind" and RANK == 0:
        shutil.rmtree(Path(name, "a/run/checkpoints/step-00000006"))
    hosts = {"swapped": "ba", "first is new": "cb"}.get(name, "ab")
    return {"whole": summary(whole), name: summary(train(name, hosts, strategy, 12))}


def layouts():
    results = {}
    with pytest.raises(ConfigurationError) as refused:
        train("fsdp", "aabb", "fsdp", 6)
    results["fsdp"] = str(refused.value)
    train("server", "aabb", "parameter_server", 6, batch=6)
    results["server"] = summary(train("server", "aacc", "parameter_server", 12, batch=6))
    results["whole server"] = summary(train("whole server", ["shared"] * 4, "parameter_server", 12, batch=6))
    train("temporary", "aabb", "parameter_server", 2, batch=6, out=None, resume=False, checkpoint_every=0)
    results["whole"] = summary(train("whole", ["shared"] * 4, "ddp", 12))
    sharded = "parallel:dp_replicate=2,dp_shard=2"
    train("sharded", "aabb", sharded, 6)
    results["sharded replicas"] = summary(train("sharded", "ccbb", sharded, 12))

    train("sharded stages", "aabb", "pipeline:pp=2,fsdp=true", 6)
    results["sharded stages"] = summary(train("sharded stages", "aabb", "pipeline:pp=2,fsdp=true", 12))

    # The metric is best after the first step, whose checkpoint the new first host has to fetch.
    task = make_task(eval_data=list(INPUTS), metrics=lambda model, batch: {"score": (model(batch) - 1).square().mean()})
    first = train("best", "aabb", "ddp", 3, task, keep_best="score", evaluate_every=1)
    results["best"] = [first.quality.best_step, train("best", "ccbb", "ddp", 4, task).quality.best_step]
    return results


def stages(*names):
    results = {"whole": summary(train("whole", ["shared"] * 2, PIPELINE, 9))}
    for name in names:
        results[name] = summary(resume_after_refusals() if name == "refused" else resume_stages(name))
    return results


def resume_stages(name):
    train(name, "ab", PIPELINE, 6)
    if name == "behind" and RANK == 0:
        shutil.rmtree("behind/a/run/checkpoints/step-00000006")
    if name == "damaged" and RANK == 1:
        Path("damaged/b/run/checkpoints/step-00000006/__1_0.distcp").write_bytes(b"")
    return train(name, "ba" if name == "swapped" else "ab", PIPELINE, 9)


def resume_after_refusals():
    train("refused", "ab", PIPELINE, 3)
    for nodes in ("ac", "cb", "aa"):
        with pytest.raises(ConfigurationError, match="pipeline stages"):
            train("refused", nodes, PIPELINE, 9)
    return train("refused", "ab", "pipeline:num_microbatches=4,split_points=1", 9)


def best_stages():
    task = make_task(eval_data=list(INPUTS), metrics=lambda model, batch: {"score": (model(batch) - 1).square().mean()})
    best = train("best", "ab", PIPELINE, 4, task, keep_best="score", evaluate_every=1)
    if RANK == 0:
        assert best.quality.best_step == 1
        assert task.evaluate(best.best_model) == pytest.approx(best.quality.evaluations[1])
        assert task.evaluate(best.model) == pytest.approx(best.quality.metrics)
    else:
        with pytest.raises(ConfigurationError, match="rank 0"):
            _ = best.model
    return {}


def small_node():
    """The small node changes before the resume, but the stages must stay on their disks."""
    task = make_task(model=lambda: nn.Sequential(*(nn.Linear(8, 8) for _ in range(4))))
    for small_rank, steps in ((1, 3), (0, 4)):
        memory = 4000 if small_rank == RANK else 2**30
        with mock.patch.object(stage_memory, "available_memory_bytes", return_value=memory):
            result = train("small node", "ab", "pipeline:num_microbatches=2", steps, task)
    return summary(result)


def standby_stages():
    """The first node has no stage, but must end with the model."""
    task = make_task(eval_data=list(INPUTS))
    with choosing_ranks((1, 2), "parallel:pp=2,num_microbatches=2,split_points=1"):
        train("standby", "abc", "auto", 3, task, keep_best="loss", evaluate_every=3)
    resumed = train("standby", "abc", "auto", 6, task)
    if RANK == 0:
        assert task.evaluate(resumed.model) == pytest.approx(resumed.quality.metrics)
        torch.testing.assert_close(resumed.best_model.state_dict(), resumed.model.state_dict())
    return summary(resumed)


def auto_stages():
    """`auto` has to split a language model, since no device has room for its weights."""
    from geartrain.auto import run_choice
    from geartrain.core.task.large_model import min_replica_bytes
    from geartrain.tasks.causal_lm.task import CausalLM

    task = CausalLM(model=os.path.abspath("base"), data=os.path.abspath("chats.jsonl"), lora_rank=1, seq_len=16)
    memory = int(0.95 * min_replica_bytes(task))
    run_choice.device_memory = lambda *_: memory
    run_choice.measure_step_times = None  # it would load the whole model
    first = train("auto", "ab", "auto", 10, task, batch=2, checkpoint_every=10)
    return {"chosen": first.chosen, **summary(train("auto", "ab", "auto", 11, task, batch=2))}


def killed_stage(step):
    """The second node is killed just before it commits the checkpoint of `step`, which the first has committed."""
    name = f"step-{int(step):08d}"
    commit_of_first = Path("killed/a/run/checkpoints", name, "checkpoint.json").absolute()
    commit = writer.commit_checkpoint

    def commit_or_die(checkpoint, metadata):
        if RANK == 1 and checkpoint.name == name:
            while not commit_of_first.exists():
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGKILL)
        commit(checkpoint, metadata)

    writer.commit_checkpoint = commit_or_die
    resumed = summary(train("killed", "ab", "pipeline", 9, keep_checkpoints=1))
    return {"resumed": resumed, "whole": summary(train("whole", ["shared"] * 2, "pipeline", 9))}


def different_weights():
    """The second host builds another bias, and with it must train as if it did not."""

    def make(bias):
        def build():
            model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 1))
            nn.init.constant_(model[2].bias, bias)
            return model

        return make_task(model=build)

    results = {"equal": summary(train("equal", ["shared"] * 2, "ddp", 3, make(0)))}
    for strategy in ("ddp", "fsdp", "parameter_server"):
        results[strategy] = summary(train(strategy, ["shared"] * 2, strategy, 3, make(RANK)))
    return results


def standby():
    """The first node does not train, and its callback stops the others."""
    size = int(os.environ["WORLD_SIZE"])
    logged = []

    def stop_early(metrics):
        logged.append(metrics.step)
        return gt.Action.STOP if metrics.step == 4 else None

    task = make_task(eval_data=list(INPUTS))
    options = {"keep_best": "loss", "evaluate_every": 2}
    with choosing_ranks(tuple(range(1, size))):
        train("standby", "abc", "auto", 8, task, callbacks=[stop_early], log_every=1, progress=True, **options)
        assert gt.train(task, strategy="auto", steps=2, batch=8).model
    resumed = train("standby", "abc", "auto", 8, task, **options)
    assert len(resumed.nodes.ranks) == size - 1
    torch.testing.assert_close(resumed.best_model.state_dict(), resumed.model.state_dict())
    whole = train("whole", ["shared"] * size, "ddp", 8)
    return {"logged": logged, "resumed": summary(resumed), "whole": summary(whole)}


def signalled(strategy, saved_step):
    """The second host gets SIGTERM in the exchange that follows step `saved_step`, which takes half a minute."""

    def after_step(model, step):
        if RANK == 1 and step + 1 == int(saved_step) and threading.current_thread() is threading.main_thread():
            threading.Timer(4, os.kill, (os.getpid(), signal.SIGTERM)).start()

    with pytest.raises(PreemptedError):
        train("signalled", "ab", strategy, 100, make_task(1400, after_step=after_step), checkpoint_every=100)
    return {}


if __name__ == "__main__":
    preflight.PreflightCheck.findings = lambda self: []  # it would take most of the time
    scenarios = {
        "standby stages": standby_stages,
        "resume": resume,
        "layouts": layouts,
        "stages": stages,
        "best stages": best_stages,
        "small node": small_node,
        "auto stages": auto_stages,
        "killed stage": killed_stage,
        "different weights": different_weights,
        "signalled": signalled,
        "standby": standby,
    }
    results = scenarios[sys.argv[1]](*sys.argv[2:])
    if RANK == 0:
        Path("results.json").write_text(json.dumps(results))
