"""The jobs of `test_elastic.py`: python -m tests.faults.elastic_scenarios LOGS SCENARIO...

They mostly wait, so they run at the same time. `ElasticJob.finish` checks that the nodes have the same model. If the
strategy is a `Method`, it also compares every step of every node with a plain loop.
"""

import json
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
from torch import nn

from benchmarks.faults.elastic_job import FORK, ElasticJob, preload
from benchmarks.faults.elastic_reference import LARGE_WIDTH, Method, build_model
from benchmarks.faults.nodes import send_signal
from geartrain.elastic.presence import SILENCE_SECONDS
from tests.faults import elastic_loops

DDP = Method()
DILOCO = Method(period=3)
DELAYED_TOP_K = Method(period=3, delay=2, density=0.25, width=LARGE_WIDTH)
SHORT_TIMEOUT = "20 s"


def steps_of(job, name):
    return [entry.step for entry in job.entries("step", name)]


def assert_no_step_was_lost(job, name):
    first = job.entries("start", name)[0].step + 1
    assert steps_of(job, name) == list(range(first, job.last_step(name) + 1))


def node_faults(folder, method):
    with ElasticJob(folder, method) as job:
        job.start("a")
        job.wait_for_rounds("a", 1)
        job.start("bc")
        job.wait_for_rounds("abc")

        # The others have the result and their new residuals, and must undo both. The victim is the node that commits.
        with job.hold("a", "acknowledgement"):
            job.kill("a")
        job.wait_for_rounds("bc")
        job.start("a")
        job.wait_for_rounds("abc")

        # A second node fails while the round is repeated.
        with job.hold("b", "exchange"):
            job.signal("b", signal.SIGSTOP)
        with job.hold("a", "acknowledgement"):
            job.wan.unplug("a")
        job.wait_for_rounds("c", 1)
        job.signal("b", signal.SIGCONT)
        job.wan.change_address("a")
        job.wan.plug("a")
        job.wait_for_rounds("abc")

        job.signal("c", signal.SIGTERM)
        job.check_preempted("c")
        job.wait_for_rounds("ab", 1)
        assert "left after step" in job.output("a") + job.output("b")

        with job.hold("ab", "upload", partial(job.start, "c")) as donor:
            job.kill(donor)
        survivors = "abc".replace(donor, "")
        job.wait_for_rounds(survivors)
        job.finish(survivors)
        assert "rolled the job back" not in job.output("c")


def server_faults(folder, method):
    with ElasticJob(folder, method) as job:
        job.start("ab")
        job.wait_for_rounds("ab")
        for erase_store in (False, True):
            with job.hold("b", "acknowledgement"):
                job.kill_server(erase_store=erase_store)
            job.start_server()
            job.wait_for_rounds("ab")

        # All nodes stop. A blank one comes first, then the one with the older checkpoint.
        job.signal("a", signal.SIGTERM)
        job.check_preempted("a")
        job.wait_for_rounds("b")
        job.signal("b", signal.SIGTERM)
        job.check_preempted("b")
        stop_time = time.monotonic()
        newest = job.saved_step("b")
        job.start("c")
        job.wait_until(lambda: "job's state" in job.output("c"), "the blank node says why it waits")
        job.start("a")
        job.wait_until(lambda: job.entries("start", "a", stop_time), "the older checkpoint is loaded")
        job.start("b")
        job.wait_for_rounds("abc")
        assert min(entry.step for entry in job.entries("work", "abc", stop_time)) == newest

        # A power failure everywhere leaves only the checkpoints.
        job.kill("abc")
        job.kill_server(erase_store=True)
        stop_time = time.monotonic()
        job.start_server()
        job.start("b")
        job.wait_until(lambda: job.entries("start", "b", stop_time), "the newest checkpoint is loaded")
        job.start("a")
        job.wait_for_rounds("ab")
        job.finish("ab")
        assert min(entry.step for entry in job.entries("work", "ab", stop_time)) == newest


def timeouts(folder):
    """A straggler is waited for, a hung node is given up, and a node that has lost the server saves."""
    with ElasticJob(folder, DDP, timeout=SHORT_TIMEOUT) as job:
        job.start("a")
        job.wait_for_rounds("a", 1)
        job.start("b")
        job.wait_for_rounds("ab")
        with job.hold("b", "step"):
            begin = time.monotonic()
            time.sleep(SILENCE_SECONDS + 2)
        job.wait_for_rounds("ab")
        assert job.entries("load", "ab", begin) == []

        with job.hold("b", "step"):
            assert job.wait_for_exit("b") == {1}
        job.wait_for_rounds("a")

        job.kill_server()
        assert job.wait_for_exit("a") == {1}
        assert job.saved_step("a") == job.last_step("a")
        job.start_server()
        job.start("a")
        job.wait_for_rounds("a")
        job.finish("a")
        assert_no_step_was_lost(job, "a")


def worker_faults(folder, strategy, method):
    """One of a node's two workers freezes and returns. Then the other node is pre-empted, and this one is killed."""
    with ElasticJob(folder, strategy, workers=2) as job:
        job.start("ab")
        job.wait_for_rounds("ab")
        frozen = [job.workers["b"][1].pid]
        send_signal(frozen, signal.SIGSTOP)
        job.wait_for_rounds("a")
        send_signal(frozen, signal.SIGCONT)
        job.wait_for_rounds("ab")
        job.signal("a", signal.SIGTERM)
        job.check_preempted("a")
        job.start("a")
        job.wait_for_rounds("ab")
        with job.hold("b", "acknowledgement"):
            job.kill("b")
        job.wait_for_rounds("a")
        job.finish("a", method)


def kill_and_join(folder, strategy, workers=(1, 1, 1), **options):
    """One of two nodes dies, and a third takes its place."""
    with ElasticJob(folder, strategy, min_nodes=2, **options) as job:
        job.start("a", workers=workers[0])
        job.start("b", workers=workers[1])
        job.wait_for_rounds("ab", 4)
        with job.hold("a", "acknowledgement"):
            job.kill("a")
        job.start("c", workers=workers[2])
        job.wait_for_rounds("bc", 3)
        job.finish("bc")
        assert_no_step_was_lost(job, "b")
        assert steps_of(job, "c")[0] > 4
        assert "repaired" not in job.output("b")


def unequal_nodes_with_buffers_and_a_moving_average(folder):
    task = {
        "model": lambda: nn.Sequential(build_model().float(), nn.BatchNorm1d(32)),
        "loss": lambda model, batch: (model(batch[0].float()) - batch[1].float()).square().mean(),
        "after_step": lambda model, step: time.sleep(0.2),
        "ema_decay": 0.5,
        "autocast": torch.float16,
    }
    kill_and_join(folder, "ddp", workers=(1, 3, 2), task=task)


def auto_is_chosen_together_and_taken_over(folder):
    # Without local data, one of the nodes would stand by.
    kill_and_join(folder, "auto", task={"local_data": True}, link={"mbit": 2}, steps=2000, batch_seconds=0.05)
    second, third = [json.loads((folder / name / "run.json").read_text()) for name in "bc"]
    assert second["chosen"] != "ddp"
    assert third["chosen"] in [second["chosen"], *(change["strategy"] for change in second["changes"])]


def the_last_node_saves_if_too_few_are_left(folder):
    with ElasticJob(folder, DDP, min_nodes=2, timeout=SHORT_TIMEOUT) as job:
        job.start("a")
        job.start("b", workers=2)
        job.wait_for_rounds("ab")
        job.kill("a")
        assert job.wait_for_exit("b") == {1}
        assert job.saved_step("b") == job.last_step("b")


def a_slow_link_is_no_failure(folder):
    """Each exchange takes longer than the silence after which a node has failed. SIGTERM does not wait for it."""
    with ElasticJob(folder, Method(period=3, width=1000), min_nodes=2, link={"mbit": 0.3}) as job:
        job.start("ab")
        job.wait_for_rounds("ab", 1)
        with job.hold("a", "exchange"):
            assert "has failed" not in job.output("a") + job.output("b")
            job.signal("a", signal.SIGTERM)
        job.check_preempted("a")
        assert len(job.entries("commit", "a")) == 1


def nobody_waits_for_the_period_of_a_node_that_was_dropped(folder):
    with ElasticJob(folder, DILOCO) as job:
        job.start("ab")
        job.wait_for_rounds("ab")
        with job.hold("b", "step"):
            job.signal("b", signal.SIGSTOP)
            job.wait_for_rounds("a", 1)
            job.signal("b", signal.SIGCONT)
            job.wait_for_rounds("a", 4)
        job.wait_for_rounds("ab")
        job.finish("ab")


def a_library_saves_without_the_server(folder, program, pattern):
    with ElasticJob(folder, str(DILOCO), program=program, timeout=20) as job:
        job.start("a")
        job.wait_for_rounds("a")
        job.kill_server()
        assert job.wait_for_exit("a") == {1}
        assert list((folder / "a").rglob(pattern))


SCENARIOS = {
    "node_faults_ddp": partial(node_faults, method=DDP),
    "node_faults_delay_and_feedback": partial(node_faults, method=DELAYED_TOP_K),
    "server_faults_ddp": partial(server_faults, method=DDP),
    "server_faults_delay_and_feedback": partial(server_faults, method=DELAYED_TOP_K),
    "timeouts": timeouts,
    "sharded_ddp": partial(worker_faults, strategy="parallel:dp_shard=2,replicate=ddp", method=DDP),
    "ddp_with_feedback": partial(kill_and_join, strategy=Method(density=0.25)),
    "node_faults_diloco": partial(node_faults, method=DILOCO),
    "sharded_diloco": partial(worker_faults, strategy=f"parallel:dp_shard=2,replicate={DILOCO}", method=DILOCO),
    "two_workers_diloco": partial(worker_faults, strategy=str(DILOCO), method=None),
    "low_rank": partial(kill_and_join, strategy="ddp:codec=low_rank"),
    "ring": partial(kill_and_join, strategy="ddp:exchange=ring"),
    "int8": partial(kill_and_join, strategy="diloco:period=4,codec=int8,delay=2"),
    "streaming": partial(kill_and_join, strategy="streaming_diloco:period=6,fragments=2,delay=1"),
    "int2_stream": partial(
        kill_and_join, strategy="local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2"
    ),
    "sparta": partial(kill_and_join, strategy="sparta"),
    "cocod_sgd": partial(kill_and_join, strategy="cocod_sgd"),
    "warmup": partial(kill_and_join, strategy="local_sgd:period=4,warmup=3"),
    "periods_by_time": partial(
        kill_and_join,
        strategy="streaming_diloco:period=8,period_seconds=1,fragments=2,delay=1,weights=equal",
        workers=(1, 2, 1),
    ),
    "unequal_nodes": unequal_nodes_with_buffers_and_a_moving_average,
    "auto": auto_is_chosen_together_and_taken_over,
    "too_few_nodes": the_last_node_saves_if_too_few_are_left,
    "slow_link": a_slow_link_is_no_failure,
    "dropped_straggler": nobody_waits_for_the_period_of_a_node_that_was_dropped,
    "attach_ddp": partial(kill_and_join, strategy="ddp", program=elastic_loops.plain),
    "attach_diloco": partial(kill_and_join, strategy=str(DILOCO), program=elastic_loops.plain),
    "attach_auto": partial(kill_and_join, strategy="auto", program=elastic_loops.plain),
    "attach_sharded_ddp": partial(kill_and_join, strategy="ddp", program=elastic_loops.plain, workers=(2, 2, 2)),
    "attach_sharded_diloco": partial(
        kill_and_join, strategy="diloco:period=3,warmup=7", program=elastic_loops.plain, workers=(2, 2, 2)
    ),
    "trainer": partial(kill_and_join, strategy=str(DILOCO), program=elastic_loops.trainer),
    "lightning": partial(kill_and_join, strategy="ddp", program=elastic_loops.lightning),
    "trainer_saves": partial(a_library_saves_without_the_server, program=elastic_loops.trainer, pattern="checkpoint-*"),
    "lightning_saves": partial(a_library_saves_without_the_server, program=elastic_loops.lightning, pattern="*.ckpt"),
}


def run_scenario(logs, name):
    os.setsid()  # as each node does
    begin = time.monotonic()
    SCENARIOS[name](logs / name)
    print(f"{name}: passed in {time.monotonic() - begin:.0f} s")


def main(logs, names):
    if any(name.startswith("trainer") for name in names):
        import geartrain.integrations.transformers
    if any(name.startswith("lightning") for name in names):
        import geartrain.integrations.lightning  # noqa: F401  (once, before the nodes are forked)
    preload()
    processes = [FORK.Process(target=run_scenario, args=(logs, name), name=name) for name in names]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    return int(any(process.exitcode for process in processes))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
