"""The jobs of `test_elastic.py`: python -m tests.faults.elastic_scenarios LOGS SCENARIO...

They mostly wait, so they run at the same time. `ElasticJob.finish` checks that the nodes have the same model. If the
strategy is a `Method`, it also compares every step of every node with a plain loop.
"""

import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
from torch import nn

from benchmarks.faults.elastic_chaos import Fault, Outcome, suffer
from benchmarks.faults.elastic_job import FORK, ElasticJob, preload
from benchmarks.faults.elastic_reference import LARGE_WIDTH, Method, build_model
from benchmarks.faults.nodes import send_signal
from tests.faults import elastic_loops

DDP = Method()
DILOCO = Method(period=3)
DELAYED_TOP_K = Method(period=3, delay=2, density=0.25, width=LARGE_WIDTH)
LOOK_AHEAD = "ddp:codec=int4,delay=1"
SHORT_TIMEOUT = "20 s"
SHORT_DEADLINE = 8.0


def steps_of(job, name):
    return [entry.step for entry in job.entries("step", name)]


def assert_no_step_was_lost(job, name):
    first = job.entries("start", name)[0].step + 1
    assert steps_of(job, name) == list(range(first, job.last_step(name) + 1))


def start_three_nodes(job):
    job.start("a")
    job.wait_for_rounds("a", 1)
    job.start("bc")
    job.wait_for_rounds("abc")


def node_faults(folder, method):
    with ElasticJob(folder, method, deadline=SHORT_DEADLINE) as job:
        start_three_nodes(job)
        # The others have the result and their new residuals, and must undo both.
        suffer(job, Outcome(Fault(0, "kill", "acknowledgement", "b", 0)))
        suffer(job, Outcome(Fault(0, "hang", "step", "c", 0)))

        # A second node fails while the round is repeated.
        with job.hold("b", "exchange"):
            job.signal("b", signal.SIGSTOP)
        with job.hold("c", "acknowledgement"):
            job.wan.unplug("c")
        job.wait_for_rounds("a", 1)
        job.signal("b", signal.SIGCONT)
        job.wan.change_address("c")
        job.wan.plug("c")
        job.wait_for_rounds("abc")

        job.raise_error("c")
        job.wait_for_rounds("ab", 1)
        job.finish("ab")
        assert "the sample cannot be read" in job.output("a")
        assert_no_step_was_lost(job, "a")
        assert [path.name for path in (folder / "b").glob("[!.]*")] == ["model"]


def main_node_faults(folder, method):
    """A short form of the chaos benchmark. The other nodes have no checkpoints, and are never restarted."""
    faults = [
        ("full disk", "any time"),
        ("kill of the main node", "acknowledgement"),
        ("lost server", "exchange"),
        ("exception on the main node", "any time"),
        ("SIGTERM to the main node", "exchange"),
    ]
    with ElasticJob(folder, method, checkpoint_every=7) as job:
        start_three_nodes(job)
        for kind, moment in faults:
            suffer(job, Outcome(Fault(0, kind, moment, "a", 0)))
        job.finish("abc")


def a_resumed_job_has_other_options(folder):
    """The running node follows the new learning rate and length."""
    with ElasticJob(folder, "ddp", steps=1000) as job:
        job.start("ab")
        job.wait_for_rounds("ab")
        job.signal("a", signal.SIGTERM)
        job.check_preempted("a")
        job.start("a", lr_scale=0.5)
        job.wait_for_rounds("ab", 4)
        job.finish("ab")
        assert "repaired" not in job.output("a")


def shares_follow_the_speeds(folder, strategy, **options):
    with ElasticJob(folder, strategy, min_nodes=2, **options) as job:
        # b saves 0.3 s of a step. On a busy machine a round takes 0.2 s, and with less gain `auto` rightly drops b.
        job.start("a", batch_seconds=1.2)
        job.start("b", batch_seconds=3.6)
        job.wait_for_rounds("ab", 25)
        shares = job.last_share("a"), job.last_share("b")
        job.finish("ab")
        assert shares in [(32, 16), (34, 14), (36, 12), (38, 10)], shares


def worker_faults(folder, strategy, method):
    """One of a node's two workers freezes and returns. Then the main node is pre-empted, and the other is killed."""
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


def one_of_the_main_nodes_workers_raises(folder, method):
    with ElasticJob(folder, str(method)) as job:
        job.start("a", workers=2)
        job.start("b")
        job.wait_for_rounds("ab")
        job.raise_error("a")
        job.start("a", workers=2)
        job.wait_for_rounds("ab")
        job.finish("ab", DDP if method == DDP else None)


def kill_and_join(folder, strategy, workers=(1, 1, 1), **options):
    """One of two nodes dies, and a third takes its place."""
    with ElasticJob(folder, strategy, min_nodes=2, **options) as job:
        job.start("a", workers=workers[0])
        job.start("b", workers=workers[1])
        job.wait_for_rounds("ab", 4)
        with job.hold("b", "acknowledgement"):
            job.kill("b")
        job.start("c", workers=workers[2])
        job.wait_for_rounds("ac", 3)
        job.finish("ac")
        assert_no_step_was_lost(job, "a")
        assert steps_of(job, "c")[0] > 4
        assert "repaired" not in job.output("a")


def faults_with_a_mean_in_flight(folder):
    with ElasticJob(folder, LOOK_AHEAD, checkpoint_every=5) as job:
        job.start("a", workers=2)
        job.start("b")
        job.wait_for_rounds("ab", 3)
        with job.hold("b", "exchange"):
            job.kill("b")
        job.start("c")
        job.wait_for_rounds("ac", 3)
        job.raise_error("a")
        job.start("a", workers=2)
        job.wait_for_rounds("ac", 3)
        job.finish("ac")
        assert not any(word in job.output("a") for word in ("repaired", "evicted", "rejected"))


def unequal_nodes_with_buffers_and_a_moving_average(folder, strategy):
    task = {
        "model": lambda: nn.Sequential(build_model().float(), nn.BatchNorm1d(32)),
        "loss": lambda model, batch: (model(batch[0].float()) - batch[1].float()).square().mean(),
        "after_step": lambda model, step: time.sleep(0.2),
        "ema_decay": 0.5,
        "autocast": torch.float16,
        "coupled_loss": False,  # or batch norm would keep such small batches whole
    }
    kill_and_join(folder, strategy, workers=(1, 3, 2), task=task)


def auto_on_a_slow_link(folder):
    # Without local data, one of the nodes would stand by.
    kill_and_join(folder, "auto", task={"local_data": True}, link={"mbit": 2}, steps=2000, batch_seconds=0.05)


def the_main_node_saves_if_too_few_are_left(folder):
    with ElasticJob(folder, DDP, min_nodes=2, timeout=SHORT_TIMEOUT) as job:
        job.start("a", workers=2)
        job.start("b")
        job.wait_for_rounds("ab")
        job.kill("b")
        assert job.wait_for_exit("a") == {1}
        assert job.saved_step("a") == job.last_step("a")


def a_slow_link_is_no_failure(folder):
    """Each exchange takes longer than the silence after which a node has failed. SIGTERM does not wait for it."""
    with ElasticJob(folder, Method(period=3, width=1000), min_nodes=2, link={"mbit": 0.3}) as job:
        job.start("ab")
        job.wait_for_rounds("ab", 1)
        with job.hold("a", "exchange"):
            assert "has failed" not in job.output("a") + job.output("b")
            job.signal("a", signal.SIGTERM)
        job.check_preempted("a")
        # b may hear of a commit only after a has begun the next exchange, so a further round can precede the signal.
        assert [len(entry.members) for entry in job.entries("commit", "a")] in ([2, 1], [2, 2, 1])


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


SCENARIOS = {
    "node_faults_ddp": partial(node_faults, method=DDP),
    "node_faults_delay_and_feedback": partial(node_faults, method=DELAYED_TOP_K),
    "main_faults_ddp": partial(main_node_faults, method=DDP),
    "main_faults_delay_and_feedback": partial(main_node_faults, method=DELAYED_TOP_K),
    "other_options": a_resumed_job_has_other_options,
    "worker_raises_ddp": partial(one_of_the_main_nodes_workers_raises, method=DDP),
    "worker_raises_diloco": partial(one_of_the_main_nodes_workers_raises, method=DILOCO),
    "auto_shares": partial(shares_follow_the_speeds, strategy="auto"),
    "attach_shares": partial(shares_follow_the_speeds, strategy="ddp", program=elastic_loops.plain),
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
    "unequal_nodes": partial(unequal_nodes_with_buffers_and_a_moving_average, strategy="ddp"),
    "look_ahead": faults_with_a_mean_in_flight,
    "node_faults_look_ahead": partial(node_faults, method=LOOK_AHEAD),
    "main_faults_look_ahead": partial(main_node_faults, method=LOOK_AHEAD),
    "unequal_look_ahead": partial(unequal_nodes_with_buffers_and_a_moving_average, strategy=LOOK_AHEAD),
    "attach_look_ahead": partial(kill_and_join, strategy=LOOK_AHEAD, program=elastic_loops.plain),
    "auto": auto_on_a_slow_link,
    "too_few_nodes": the_main_node_saves_if_too_few_are_left,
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
