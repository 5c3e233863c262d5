"""What `test_quorum.py` runs in namespaces of its own: python -m tests.faults.quorum_scenarios LOGS SCENARIO..."""

import json
import re
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import torch
from safetensors.torch import load

from benchmarks.faults.nodes import create_nodes, preload_modules, send_signal
from benchmarks.faults.quorum_job import QuorumJob, limit_link, received_bytes

LOOP = Path(__file__).with_name("quorum_loop.py")
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def numbers(job, host):
    return [step.number for step in job.steps(host)]


def assert_same_model(job, hosts):
    assert job.wait_for_exit(hosts) == [0] * len(hosts)
    assert len(job.models(hosts)) == 1
    assert job.diverged_parameters() == []
    assert [host.processes() for host in hosts] == [[]] * len(hosts)


def kill_and_join(hosts, logs, workers=(1, 1, 1), steps=150, **options):
    """One of two hosts dies, and a third takes its place."""
    first, second, third = hosts[:3]
    with QuorumJob(hosts, logs, min_hosts=2, steps=steps, batch=12, **options) as job:
        job.start(first, workers=workers[0])
        job.start(second, workers=workers[1])
        job.wait_for_steps([first, second], 12)
        job.kill(first)
        job.start(third, workers=workers[2])
        assert_same_model(job, [second, third])
        assert numbers(job, second) == list(range(1, steps + 1))
        assert numbers(job, third)[-1] == steps
        assert len(numbers(job, third)) < steps
        return [json.loads((job.out(host) / "run.json").read_text()) for host in (second, third)]


@scenario
def a_host_dies_and_another_joins(hosts, logs):
    runs = kill_and_join(hosts, logs, steps=42, strategy="diloco:period=4,codec=int8,delay=2")
    assert [run["steps"] for run in runs] == [42, 42]
    for run in runs:  # the lighthouse has made the survivor wait
        assert re.findall(r"exchange\(s\) (alone|among \d+)", " ".join(run["notes"])) == ["among 2"]


@scenario
def ddp_with_unequal_hosts_and_a_moving_average(hosts, logs):
    kill_and_join(hosts, logs, workers=(1, 3, 2), steps=30, task={"ema_decay": 0.5, "float16": True})


@scenario
def ddp_with_each_kind_of_exchange(hosts, logs):
    for number, options in enumerate(["codec=top_k,density=0.5", "codec=low_rank", "exchange=ring"]):
        kill_and_join(hosts, logs / str(number), steps=20, strategy=f"ddp:{options}")


@scenario
def presets_of_local_sgd(hosts, logs):
    for name in ("streaming_diloco:period=6,fragments=2,delay=1", "sparta", "cocod_sgd"):
        kill_and_join(hosts, logs / name.partition(":")[0], steps=33, strategy=name)


@scenario
def a_host_joins_after_the_warmup(hosts, logs):
    kill_and_join(hosts, logs, steps=40, strategy="local_sgd:period=4,warmup=3")


@scenario
def sharded_replicas(hosts, logs):
    for number, inner in enumerate(["ddp", "diloco:period=4"]):
        strategy = f"parallel:dp_shard=2,replicate={inner}"
        kill_and_join(hosts, logs / str(number), workers=(2, 2, 2), steps=30, strategy=strategy)


@scenario
def a_slow_host_on_a_slow_link_stays(hosts, logs):
    """Both the wait for the slow host and the exchange take longer than the silence after which a host is lost."""
    limit_link(hosts[0], 150e3)
    with QuorumJob(hosts, logs, min_hosts=3, steps=2, width=200, strategy="ddp") as job:
        for host, seconds in zip(hosts, (0.1, 0.1, 12), strict=False):
            job.start(host, step_seconds=seconds)
        assert_same_model(job, hosts[:3])
        assert not any("Repeating" in job.output(host) or "Joined" in job.output(host) for host in hosts)


def run_unequal_hosts(hosts, logs, strategy, steps, **options):
    """Return the fast host's seconds for each of the last two periods of 12 steps. The other takes 0.3 s for a step."""
    with QuorumJob(hosts, logs, min_hosts=2, steps=steps, strategy=strategy, **options) as job:
        script = {"script": LOOP} if "loop" in options else {}
        job.start(hosts[0], step_seconds=0.1, **script)
        job.start(hosts[1], step_seconds=0.3, **script)
        assert_same_model(job, hosts[:2])
        # Every change of the members is logged, and so is a host that had to catch up.
        assert re.findall(r"has (\d+) host", job.output(hosts[0])) == ["2"]
        output = job.output(hosts[0]) + job.output(hosts[1])
        assert "Repeating" not in output
        # The loops of `LOOP` begin with different weights, so one takes those of the other in the first round.
        assert re.findall(r"Joined .* (\d+)", output) == (["12"] if script else [])
        ends = {step.number: step.time for step in job.steps(hosts[0])}
        return (ends[36] - ends[12]) / 2


@scenario
def a_host_that_is_three_times_slower_is_in_every_round(hosts, logs):
    """With a period by time, the fast host also waits much less. Both sleep, so the ratio needs no fast machine."""
    waiting = run_unequal_hosts(hosts, logs / "steps", "diloco:period=12", 36)
    timed = run_unequal_hosts(hosts, logs / "time", "diloco:period=12,period_seconds=1.35", 41)
    strategy = "diloco:period=12,period_seconds=1.35,weights=equal,delay=3"
    attached = run_unequal_hosts(hosts, logs / "attach", strategy, 43, loop="plain")
    print(f"a period of the fast host: {waiting:.2f} s by steps, {timed:.2f} s by time, {attached:.2f} s in attach")
    assert max(timed, attached) < 0.7 * waiting


@scenario
def periods_end_by_time_while_hosts_come_and_go(hosts, logs):
    strategy = "streaming_diloco:period=8,period_seconds=0.25,fragments=2,delay=1,weights=equal"
    kill_and_join(hosts, logs, workers=(1, 2, 1), steps=45, strategy=strategy)


@scenario
def survivors_save_without_the_lighthouse_and_the_newest_checkpoint_wins(hosts, logs):
    first, second = hosts[:2]
    with QuorumJob(hosts, logs, steps=10**6, strategy="diloco:period=4") as job:
        job.start(first)
        job.start(second)
        job.wait_for_steps([first, second], 12)
        send_signal(first.workers(), signal.SIGTERM)
        job.wait_for_exit([first])
        job.wait_for_steps([second], 20)
        job.kill_lighthouse()
        assert job.wait_for_exit([second]) == [1]
        assert "has not answered" in job.output(second)
        newest = job.saved_step(second)
        assert 0 < job.saved_step(first) == job.last_step(first) < newest == job.last_step(second)

        job.min_hosts = 2
        job.start_lighthouse()
        before = len(job.steps(first))
        job.start(first)
        job.start(second)
        job.wait_for_steps([first, second], 12)
        job.stop()
        assert_same_model(job, [first, second])
        assert numbers(job, first)[before + 4] > newest
        assert numbers(job, second) == list(range(1, job.last_step(second) + 1))


@scenario
def survivors_save_without_a_quorum(hosts, logs):
    with QuorumJob(hosts, logs, min_hosts=2, steps=10**6, timeout="8 s") as job:
        job.start(hosts[0])
        job.start(hosts[1], workers=2)
        job.wait_for_steps(hosts[:2], 5)
        job.kill(hosts[0])
        assert job.wait_for_exit([hosts[1]]) == [1]
        assert "no quorum" in job.output(hosts[1])
        assert job.saved_step(hosts[1]) == job.last_step(hosts[1])


@scenario
def sigterm_ends_a_long_exchange(hosts, logs):
    limit_link(hosts[0], 200e3)  # the exchange would take three minutes
    with QuorumJob(hosts, logs, min_hosts=2, steps=100, width=1000, strategy="diloco:period=3") as job:
        job.start(hosts[0])
        job.start(hosts[1])
        job.wait_until(lambda: job.last_step(hosts[0]) == 2, "the exchange begins")
        before = received_bytes(hosts[0])
        job.wait_until(lambda: received_bytes(hosts[0]) > before + 50_000, "data arrives")
        send_signal([hosts[0].pid], signal.SIGTERM)
        job.wait_for_exit([hosts[0]])
        assert job.saved_step(hosts[0]) == 3


@scenario
def one_worker_of_a_host_freezes(hosts, logs):
    """The others go on before that host would end itself, so it can join them again."""
    for number, strategy in enumerate(["diloco:period=4", "parallel:dp_shard=2,replicate=ddp"]):
        with QuorumJob(hosts, logs / str(number), steps=10**6, strategy=strategy) as job:
            job.start(hosts[0], workers=2)
            job.start(hosts[1], workers=2)
            job.wait_for_steps(hosts[:2], 10)
            frozen = max(hosts[1].workers())
            send_signal([frozen], signal.SIGSTOP)
            job.wait_for_steps(hosts[:1], 10)
            send_signal([frozen], signal.SIGCONT)
            job.wait_for_steps(hosts[:2], 10)
            job.stop(job.last_step(hosts[0]) + 15)
            assert_same_model(job, hosts[:2])


@scenario
def nobody_waits_for_the_period_of_a_host_that_has_missed_a_round(hosts, logs):
    fast, slow = hosts[:2]
    limit_link(slow, 1e6)
    with QuorumJob(hosts, logs, steps=10**6, width=256, strategy="diloco:period=4") as job:
        job.start(slow, step_seconds=4)
        job.wait_for_steps([slow], 1)
        job.start(fast, step_seconds=0.2)
        job.wait_until(lambda: job.last_step(slow) == 3, "the slow host is in the last step of its period")
        job.wait_for_transfer(slow, 5000)
        send_signal(slow.processes(), signal.SIGSTOP)
        job.wait_for_steps([fast], 3)
        send_signal(slow.processes(), signal.SIGCONT)
        job.wait_until(lambda: "Missed" in job.output(slow), "the slow host learns that it is behind")
        before = job.last_step(fast)
        job.wait_until(lambda: job.last_step(slow) == 7, "it is in the last step of its next period")
        assert job.last_step(fast) > before + 4


@scenario
def a_host_that_hangs_is_given_up(hosts, logs):
    with QuorumJob(hosts, logs, min_hosts=1, steps=10**6) as job:
        job.start(hosts[0])
        job.wait_for_steps(hosts[:1], 10)
        job.start(hosts[2], step_seconds=1000, timeout="8 s")
        assert job.wait_for_exit(hosts[2:]) == [1]
        job.wait_for_steps(hosts[:1], 10)
        job.stop()
        assert_same_model(job, hosts[:1])


@scenario
def hosts_that_do_not_fit_are_refused(hosts, logs):
    with QuorumJob(hosts, logs, steps=10**6, task={"shuffle": False}) as job:
        job.start(hosts[0])
        job.wait_for_steps(hosts[:1], 2)
        job.start(hosts[1], strategy="diloco:period=2")
        job.start(hosts[2])
        assert job.wait_for_exit(hosts[1:3]) == [1, 1]
        assert "strategy: diloco:period=2 here, ddp there" in job.output(hosts[1])
        assert "same batch" in job.output(hosts[2])
        job.stop()
        assert_same_model(job, hosts[:1])


def own_loop(hosts, logs, loop, strategy, workers=1):
    """Hosts with different initial weights. One dies, and a third joins."""
    first, second, third = hosts[:3]
    with QuorumJob(hosts, logs, min_hosts=2, loop=loop, strategy=strategy, steps=30) as job:
        job.start(first, script=LOOP, workers=workers)
        job.start(second, script=LOOP, workers=workers)
        job.wait_for_steps([first, second], 10)
        job.kill(first)
        job.start(third, script=LOOP, workers=workers)
        assert_same_model(job, [second, third])
        assert job.last_step(second) == job.last_step(third) == 30
        assert len(job.steps(third)) < 30
        rates = [float((job.out(host) / "lr").read_text()) for host in (second, third)]
        assert rates[0] == rates[1]
        assert "same batch" not in job.output(third)


@scenario
def attach(hosts, logs):
    own_loop(hosts, logs / "ddp", "plain", "ddp")
    own_loop(hosts, logs / "diloco", "plain", "diloco:period=4")


@scenario
def auto_is_chosen_together_and_taken_over(hosts, logs):
    for host in hosts[:2]:  # the third has a fast link, on which it would choose something else
        limit_link(host, 4e6)
    second, third = kill_and_join(hosts, logs / "train", steps=30, width=200, strategy="auto")
    assert second["chosen"] == third["chosen"] != "ddp"
    assert "Measured" in second["choice"] and "Measured" not in third["choice"]
    own_loop(hosts, logs / "attach", "plain", "auto")


@scenario
def attach_to_shards(hosts, logs):
    own_loop(hosts, logs / "ddp", "sharded", "ddp", workers=2)
    own_loop(hosts, logs / "diloco", "sharded", "diloco:period=4,warmup=14", workers=2)


@scenario
def trainer(hosts, logs):
    import geartrain.integrations.transformers  # noqa: F401  (once, before the hosts are forked)

    own_loop(hosts, logs, "trainer", "diloco:period=4")


@scenario
def lightning(hosts, logs):
    import geartrain.integrations.lightning  # noqa: F401  (once, before the hosts are forked)

    own_loop(hosts, logs, "lightning", "ddp")


@scenario
def libraries_save_without_the_lighthouse(hosts, logs):
    import geartrain.integrations.lightning
    import geartrain.integrations.transformers  # noqa: F401  (once, before the hosts are forked)

    for loop, pattern in (("trainer", "checkpoint-*"), ("lightning", "*.ckpt")):
        with QuorumJob(hosts, logs / loop, loop=loop, strategy="diloco:period=4", steps=1000) as job:
            job.start(hosts[0], script=LOOP)
            job.wait_for_steps(hosts[:1], 5)
            job.kill_lighthouse()
            assert job.wait_for_exit(hosts[:1]) == [1]
            assert "has not answered" in job.output(hosts[0])
            assert list(job.out(hosts[0]).glob(pattern))


@scenario
def ddp_equals_one_process_on_the_joint_batch(hosts, logs):
    """Hosts with 1 and 2 workers, other batch sizes and other numbers of tokens."""
    from tests.faults.quorum_loop import token_data, token_loss, token_model

    model = token_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    batch = [torch.cat(parts) for parts in zip(token_data(4), token_data(8), strict=True)]
    for _ in range(3):
        optimizer.zero_grad()
        token_loss(model, batch)[0].backward()
        optimizer.step()
    for number, (strategy, workers) in enumerate([("ddp", 1), ("parallel:dp_shard=2,replicate=ddp", 2)]):
        with QuorumJob(hosts, logs / str(number), min_hosts=2, loop="tokens", strategy=strategy, steps=3) as job:
            job.start(hosts[0], script=LOOP, batch=4, workers=workers)
            job.start(hosts[1], script=LOOP, batch=8, workers=2 * workers)
            assert_same_model(job, hosts[:2])
            torch.testing.assert_close(load(job.models(hosts[:1]).pop()), dict(model.state_dict()))


def main(logs, names):
    torch.set_num_threads(1)
    preload_modules()
    failed = False
    logs.mkdir(exist_ok=True)
    hosts = create_nodes(3, Path(tempfile.mkdtemp(dir=logs)))
    for name in names:
        for host in hosts:
            limit_link(host, 100e6)
        begin = time.monotonic()
        try:
            SCENARIOS[name](hosts, logs / name)
            print(f"{name}: passed in {time.monotonic() - begin:.0f} s", flush=True)
        except Exception:
            print(f"{name}: {traceback.format_exc()}", flush=True)
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
