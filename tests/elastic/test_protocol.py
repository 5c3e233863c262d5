"""The round protocol under seeded faults, without a server. `SimulatedJob` checks invariants in every round."""

import itertools
import json

import pytest

import geartrain as gt
from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import JobPhase
from geartrain.elastic.accounting import MIN_DEADLINE_SECONDS
from geartrain.elastic.admission import FIRST_BACKOFF_SECONDS
from geartrain.elastic.heartbeat import PROTOCOL_VERSION, SILENCE_SECONDS, encode_heartbeat
from geartrain.elastic.presence import Activity, MachineReport
from geartrain.elastic.protocol import JobLostError
from tests.elastic.simulated_job import BATCH, SimulatedJob
from tests.tiers import slow

NODE_FAULTS = ["kill", "leave", "raise", "hang", "freeze", "disconnect", "fill disk"]
ALL_FAULTS = [*NODE_FAULTS, "lose server"]
STEPS = 160


def train_to(job, node, step, limit=300):
    return job.run_until(lambda: len(node.model) >= step, limit)


def train_more(job, steps):
    return train_to(job, job.main, len(job.main.model) + steps)


def start_together(job, num_others=1, **options):
    main = job.start_main(**options)
    others = [job.start(**options) for _ in range(num_others)]
    job.run_until(lambda: all(len(node.model) >= 4 for node in [main, *others]))
    return main, *others


def inject(job, fault, victim):
    """Return for how many seconds nothing else should go wrong, if that matters."""
    seconds = job.random.uniform(1, 12)
    if fault == "hang":
        victim.hang(5 * seconds)
        return job.random.choice([0, 35])
    elif fault == "freeze":
        victim.freeze(seconds)
    elif fault == "disconnect":
        victim.disconnect(seconds)
    elif fault == "lose server":
        job.lose_server(seconds)
    elif fault == "fill disk" and victim.is_main:  # its checkpoints fail, so a restart goes far back
        victim.is_disk_full = True
    else:
        end_and_restart(job, fault, victim)
    return 0


def end_and_restart(job, fault, victim):
    if fault == "kill":
        victim.kill()
    elif fault == "leave":
        victim.is_leaving = True
    else:
        victim.error = OSError("no space left on device" if fault == "fill disk" else "unreadable sample")
    if not victim.is_main:
        job.start()
        return
    job.run_until(lambda: victim.outcome is not None)
    if victim.outcome != "finished":
        main = job.start_main(checkpoint=victim.checkpoint)
        train_more(job, 1)
        assert main.model[:-1] == victim.checkpoint


def run_with_faults(seed, faults, *, spares_main):
    """Return the job, and the longest time between two steps of its main node."""
    job = SimulatedJob(seed, steps=STEPS, repeats_steps=seed % 3 == 0, looks_ahead=seed % 3 == 2, noise=0.05)
    start_together(job, 2)
    step_times = {}

    def is_time(end):
        step_times.setdefault((job.main.id, len(job.main.model)), job.now)
        return job.now >= end

    for _ in range(14):
        victims = [node for node in job.running if not (spares_main and node.is_main)]
        if len(job.main.model) < STEPS - 30:
            calm_seconds = inject(job, job.random.choice(faults), job.random.choice(victims))
            end = job.now + calm_seconds + job.random.uniform(0, 6)
            job.run_until(lambda end=end: is_time(end))
    job.run_until(lambda: is_time(0) and job.main.outcome is not None)
    job.run(70)

    model = job.main.model
    assert (job.main.outcome, len(model)) == ("finished", STEPS)
    assert {node.model for node in job.nodes.values() if node.outcome == "finished"} == {model}
    assert all(update.round_id in job.commits for update in model)
    assert all(len(set(update.samples)) == len(update.samples) for update in model), "a sample has counted twice"
    if job.spec.repeats_steps:
        assert {update.samples for update in model} == {tuple(range(BATCH))}
    return job, max(later - earlier for earlier, later in itertools.pairwise(step_times.values()))


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(3, 6))])
def test_no_fault_of_another_node_or_the_server_costs_the_main_node_a_commit_or_more_than_a_deadline(seed):
    job, longest_pause = run_with_faults(seed, ALL_FAULTS, spares_main=True)
    assert job.record.num_commits == STEPS + 1
    assert job.record.dropped_samples == sum(BATCH - len(update.samples) for update in job.main.model)
    assert (
        longest_pause < 2 * MIN_DEADLINE_SECONDS + 4 * SILENCE_SECONDS
    )  # one node may hang while it waits for another


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(3, 12))]
)
def test_the_job_ends_with_one_model_after_any_faults(seed):
    run_with_faults(seed, ALL_FAULTS, spares_main=False)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("seed", "step_seconds", "num_rounds"),
    [(0, 0.1, 800), slow(0, 0.1, 3200), slow(1, 0.1, 3200), slow(2, 0.2, 3200), (3, 3, 370), (4, 40, 30)],
)
def test_no_node_is_removed_in_ten_thousand_healthy_rounds(seed, step_seconds, num_rounds):
    job = SimulatedJob(seed, noise=0.02, max_delay=1.0)

    def jittery(slowness):
        def sample_seconds():
            stall = job.random.uniform(0, 20) if job.random.random() < 0.001 else 0.0  # as from a file server
            return slowness * 2 * step_seconds * job.random.lognormvariate(0, 0.25) / BATCH + stall / BATCH

        return sample_seconds

    main = job.start_main(sample_seconds=jittery(1))
    other = job.start(sample_seconds=jittery(2))
    while len(main.model) < num_rounds:
        train_more(job, 1)
    assert job.event_kinds() == ["joined", "joined"]
    assert len(other.shares) >= num_rounds - 1


@pytest.mark.parametrize(
    ("fault", "kind", "longest_pause"),
    [
        ("leave", "left", 2),
        ("raise", "left", 2),
        ("kill", "failed", SILENCE_SECONDS + 2),
        ("lose server", "failed", SILENCE_SECONDS + 2),
        ("hang", "late", 35),
    ],
)
@pytest.mark.parametrize("repeats_steps", [True, False])
def test_the_pause_after_a_fault(fault, kind, longest_pause, repeats_steps):
    job = SimulatedJob(repeats_steps=repeats_steps)
    _, healthy, victim = start_together(job, 2)
    victim.is_leaving = fault == "leave"
    victim.error = OSError("unreadable sample") if fault == "raise" else None
    if fault == "kill":
        victim.kill()
    elif fault == "hang":
        victim.hang(1000)
    elif fault == "lose server":
        job.lose_server(1000)
    assert train_more(job, 2) < longest_pause + 1
    assert job.event_kinds(victim) == ["joined", kind]
    assert (job.record.member(healthy.id) is None) == (fault == "lose server")
    assert (job.record.events[-1].detail == "unreadable sample") == (fault == "raise")


def test_a_node_that_is_late_again_and_again_waits_twice_as_long_each_time():
    job = SimulatedJob()
    main, other = start_together(job)
    main.sample_seconds = other.sample_seconds = lambda: 0.1
    absences = []
    for _ in range(3):
        other.hang(MIN_DEADLINE_SECONDS + 10)
        job.run_until(lambda: job.record.member(other.id) is None)
        absences.append(job.run_until(lambda: job.record.member(other.id) is not None))
    assert absences == pytest.approx([FIRST_BACKOFF_SECONDS * factor for factor in (1, 2, 4)], abs=6)


def test_announced_work_is_waited_for_and_both_nodes_name_it():
    job = SimulatedJob()
    main, other, busy = start_together(job, 2)
    busy.hang(100, Activity.BUSY)
    job.run(40)
    assert busy.id in main.protocol.notice
    assert busy.id in other.protocol.notice
    assert train_more(job, 2) > 55
    assert set(job.event_kinds()) == {"joined"}
    job.run(1)
    assert main.protocol.notice is other.protocol.notice is None


@pytest.mark.parametrize("fault", ["hang", "freeze"])
def test_the_others_are_not_blamed_for_a_pause_of_the_main_node(fault):
    job = SimulatedJob()
    main, other = start_together(job)
    getattr(main, fault)(100)
    job.run(40)
    assert main.id in other.protocol.notice
    train_to(job, other, len(main.model) + 3)
    assert set(job.event_kinds()) == {"joined"}


def test_the_deadline_grows_with_the_expected_time():
    job = SimulatedJob()
    _, other = start_together(job, sample_seconds=lambda: 40 / BATCH)  # 20 s for each half
    other.hang(1000)
    assert 60 < job.run_until(lambda: job.record.member(other.id) is None) < 100


def test_the_main_node_starts_without_a_server_and_the_others_join_later():
    job = SimulatedJob()
    job.lose_server(30)
    main = job.start_main()
    other = job.start()
    assert train_to(job, main, 1) < 5
    job.run(5)
    assert main.protocol.notice is not None
    train_to(job, other, 1)
    train_more(job, 3)
    assert len(job.record.members) == 2


def test_nodes_that_start_together_share_the_first_step():
    job = SimulatedJob()
    _, other = start_together(job)
    assert other.shares[0] == range(BATCH // 2, BATCH)


def start_main_beside_machine(job, state):
    main = job.start_main()
    main.heard["machine"]["laptop"] = (encode_heartbeat("laptop", MachineReport(state=state)), job.now)
    return main


def test_the_first_step_waits_for_a_machine_that_is_starting_the_script():
    job = SimulatedJob()
    start_main_beside_machine(job, "starting")
    job.run(1.1)
    other = job.start()
    train_to(job, other, 4)
    assert other.shares[0] == range(BATCH // 2, BATCH)


@pytest.mark.parametrize(("state", "seconds"), [("starting", 2), ("receiving files", 1), ("failed", 1), ("idle", 1)])
def test_the_first_step_never_waits_long_for_a_machine(state, seconds):
    job = SimulatedJob()
    start_main_beside_machine(job, state)
    job.run_until(lambda: job.record.phase is JobPhase.TRAINING)
    assert job.now == pytest.approx(seconds, abs=0.3)


def test_the_first_step_does_not_wait_for_a_machine_that_must_first_test_its_loop():
    job = SimulatedJob()
    job.spec = job.spec.replace(has_first_test=True)
    start_main_beside_machine(job, "starting")
    job.run_until(lambda: job.record.phase is JobPhase.TRAINING)
    assert job.now == pytest.approx(1, abs=0.3)


def test_a_failure_has_the_cause_that_its_machine_reports():
    job = SimulatedJob()
    main, other = start_together(job)
    name = job.record.members[1].name
    other.kill()
    report = MachineReport(state="failed", error="its process was killed\n  add memory")
    main.heard["machine"][name] = (encode_heartbeat(name, report), job.now)
    job.run_until(lambda: len(job.record.members) == 1)
    assert job.record.events[-1].detail == "its process was killed; add memory"


@pytest.mark.parametrize(
    ("state", "is_killed", "seconds"), [("failed", True, 1), ("starting", True, 5), ("failed", False, None)]
)
def test_the_job_does_not_wait_for_a_silent_node_whose_machine_reports_a_failure(state, is_killed, seconds):
    job = SimulatedJob()
    main, other = start_together(job)
    name = job.record.members[1].name
    if is_killed:
        other.kill()
    begin = job.now
    while len(job.record.members) == 2 and job.now < begin + 8:
        main.heard["machine"][name] = (encode_heartbeat(name, MachineReport(state=state)), job.now)
        job.run(0.2)
    assert (job.now - begin if len(job.record.members) == 1 else None) == pytest.approx(seconds, abs=0.6)


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_others_go_back_with_a_restarted_main_node(is_killed):
    job = SimulatedJob()
    first, other = start_together(job)
    train_to(job, first, 5)
    first.is_disk_full = True
    train_to(job, other, 40)
    end_and_restart(job, "kill" if is_killed else "raise", first)
    job.run_until(lambda: len(other.model) < 40)
    train_to(job, other, 45)
    assert other.model == job.main.model[:45]
    assert len(set(other.model) & set(first.model)) == 5


def test_a_main_node_with_another_recipe_starts_at_once_and_shows_whom_it_refuses():
    job = SimulatedJob()
    first, other = start_together(job)
    first.kill()
    main = job.start_main(checkpoint=first.checkpoint, spec=job.spec.replace(recipe={"lr": "0.5"}))
    assert train_more(job, 1) < 2
    job.run(10)
    assert isinstance(other.outcome, NodeRefusedError)
    assert (job.event_kinds(other)[-1], "0.5" in main.protocol.latest.events[-1].detail) == ("refused", True)


@pytest.mark.parametrize("seconds_apart", [0, 10])
def test_a_second_main_node_is_refused_before_its_first_step(seconds_apart):
    job = SimulatedJob()
    first = job.start_main()
    other = job.start()
    job.run(seconds_apart)
    second = job.start(is_main=True)
    train_to(job, other, len(first.model) + 20)
    assert (type(second.outcome), second.model) == (NodeRefusedError, ())
    assert set(job.event_kinds()) == {"joined"}


@pytest.mark.parametrize("is_pool_empty", [False, True])
def test_a_main_node_starts_at_once_if_its_launcher_has_heard_nobody(is_pool_empty):
    job = SimulatedJob()
    main = job.start_main(is_pool_empty=is_pool_empty)
    job.run(0.9)
    assert bool(main.model) == is_pool_empty


def test_a_main_node_that_finds_another_one_after_an_outage_trains_alone_until_that_ends():
    job = SimulatedJob()
    first, other = start_together(job)
    second = job.start(is_main=True)
    second.disconnect(10)
    job.run(20)
    assert (second.outcome, other.protocol.latest.main_id) == (None, first.id)
    assert first.id in second.protocol.notice
    first.is_leaving = True
    job.run_until(lambda: len(second.protocol.latest.members) == 2)


@pytest.mark.parametrize(
    ("header", "message"),
    [
        ({"release": "99.0.0", "protocol": PROTOCOL_VERSION}, b"{}"),
        ({"release": gt.__version__, "protocol": 99, "new field": 1}, b"\xff\n\x00"),
    ],
)
def test_another_version_is_refused_with_both_versions_named(header, message):
    payload = json.dumps({**header, "node": "newer"}).encode() + b"\n" + message
    versions = [
        f"{header['release']} (protocol {header['protocol']})",
        f"{gt.__version__} (protocol {PROTOCOL_VERSION})",
    ]
    job = SimulatedJob()
    main = job.start_main()
    main.heard["node"]["newer"] = (payload, 0.0)
    train_to(job, main, 3)
    [refusal] = [event for event in job.record.events if event.kind == "refused"]
    assert all(version in refusal.detail for version in versions)

    job = SimulatedJob()
    other = job.start()
    other.heard["main"]["newer"] = (payload, 0.0)
    job.run(1)
    assert all(version in str(other.outcome) for version in versions)


def test_malformed_heartbeats_do_not_stop_the_job():
    job = SimulatedJob()
    nodes = start_together(job)
    header = nodes[1].heard["main"][job.main.id][0].partition(b"\n")[0]
    for garbage in [b"\xff", b"{}", header + b'\n{"node": {"id": "a.>", "name": ""}}']:
        for node, sender in itertools.product(nodes, ["main", "node"]):
            node.heard[sender]["stranger"] = (garbage, job.now)
        train_to(job, nodes[1], len(job.main.model) + 2)


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"recipe": {"checksum of the dataset, field 0": "1"}}, "seed"),
        ({"recipe": {"length of train_data": "1"}}, "seed"),
        ({"strategy": "diloco"}, "diloco"),
        ({"batch": 7}, "batch"),
    ],
)
def test_a_node_of_another_training_is_refused_with_the_difference(changes, word):
    job = SimulatedJob()
    job.start_main()
    stranger = job.start(spec=job.spec.replace(**changes))
    train_more(job, 5)
    assert (type(stranger.outcome), word in str(stranger.outcome)) == (NodeRefusedError, True)
    assert job.event_kinds(stranger) == ["refused"]


def test_other_nodes_follow_the_length_of_the_main_node():
    job = SimulatedJob(steps=10)
    main = job.start_main()
    others = [job.start(spec=job.spec.replace(steps=steps)) for steps in (5, 50)]
    job.run_until(lambda: not job.running)
    assert [(node.outcome, node.model) for node in others] == [("finished", main.model)] * 2
    assert train_to(job, job.start_main(spec=job.spec.replace(strategy="diloco")), 1) < 2


def test_a_node_without_a_main_node_gives_up_after_the_timeout():
    job = SimulatedJob()
    main, other = start_together(job, timeout=30)
    main.kill()
    assert 30 <= job.run_until(lambda: isinstance(other.outcome, JobLostError)) < 40


def test_the_main_node_waits_for_the_minimum_number_of_nodes_until_the_timeout():
    job = SimulatedJob()
    main = job.start_main(min_nodes=2, timeout=30)
    job.run(20)
    assert (main.model, job.record.phase) == ((), JobPhase.WAITING)
    other = job.start()
    train_to(job, other, 3)
    other.kill()
    assert 30 <= job.run_until(lambda: isinstance(main.outcome, JobLostError)) < 40


@pytest.mark.parametrize("needs_share", [False, True])
def test_a_slow_main_node_keeps_the_current_model(needs_share):
    job = SimulatedJob()
    main = job.start_main(sample_seconds=lambda: 0.5, needs_share=needs_share)
    fast = job.start(sample_seconds=lambda: 0.001)
    train_to(job, fast, 30)
    assert len(main.shares[25]) == 2 * needs_share
    fast.kill()
    train_to(job, main, len(fast.model) + 1)
    assert main.model[: len(fast.model)] == fast.model


def test_a_slow_node_stands_by_and_gets_the_final_model():
    job = SimulatedJob(steps=60)
    main = job.start_main()
    slow = job.start(sample_seconds=lambda: 1.0)
    job.run_until(lambda: job.record.standby == {slow.id: "slow"})
    job.run_until(lambda: not job.running)
    assert (slow.outcome, slow.model) == ("finished", main.model)
    assert len(slow.shares) < 30


def count_changes(node):
    return sum(one != other for one, other in itertools.pairwise(node.shares.values()))


def test_shares_are_even_ignore_jitter_and_follow_a_sustained_change_after_the_prefetched_batches():
    job = SimulatedJob()
    main, other = start_together(job, sample_seconds=lambda: 0.01 * job.random.gauss(1, 0.1), prefetch_steps=4)
    train_to(job, main, 200)
    assert count_changes(main) == 0

    other.sample_seconds = lambda: 0.02 * job.random.gauss(1, 0.1)
    job.run_until(lambda: job.record.next_shares_step is not None)
    planned_step = job.record.next_shares_step
    assert planned_step == job.record.step + 5 > 210
    train_to(job, main, 400)
    assert [len(main.shares[step]) for step in (planned_step - 1, planned_step)] == [12, 16]
    assert count_changes(main) == count_changes(other) == 1
    assert {update.samples for update in main.model} == {tuple(range(BATCH))}
