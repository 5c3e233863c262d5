"""The round protocol under seeded faults, without a server. `SimulatedJob` checks invariants in every round."""

import itertools
import random
from dataclasses import replace

import pytest

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import State
from geartrain.elastic.presence import SILENCE_SECONDS
from geartrain.elastic.protocol import LONG_WAIT_SECONDS, SHORT_WAIT_SECONDS, JobLostError
from tests.elastic.simulated_job import BATCH, SimulatedJob

NODE_FAULTS = ["kill", "replace", "leave", "freeze", "disconnect"]
ALL_FAULTS = [*NODE_FAULTS, "lose writes", "lose store", "kill all"]
WHOLE_STORE = 10**9


def train_to(job, node, step):
    return job.run_until(lambda: len(node.model) >= step)


def stop(job, node):
    node.is_leaving = True
    job.run_until(lambda: node.outcome == "left")
    return node.checkpoint


def event_kinds(job):
    return {event.kind for record in job.written for event in record.events}


def inject(job, fault, victim):
    if fault in ("kill", "replace"):
        victim.kill()
        has_other_checkpoint = any(node.checkpoint for node in job.running)
        job.start(None if fault == "replace" and has_other_checkpoint else victim.checkpoint)
    elif fault == "leave":
        victim.is_leaving = True
        job.run_until(lambda: victim.outcome is not None)
        job.start(victim.checkpoint)
    elif fault == "freeze":
        victim.freeze(job.random.uniform(1, 12))
    elif fault == "disconnect":
        victim.disconnect(job.random.uniform(1, 12))
    elif fault == "kill all":
        for node in job.running:
            inject(job, "kill", node)
    else:
        job.restart_server(WHOLE_STORE if fault == "lose store" else job.random.randint(1, 4))


def run_with_faults(seed, faults, *, spares_a_node):
    job = SimulatedJob(seed, steps=40, repeats_steps=seed % 2 == 0, noise=0.05)
    nodes = [job.start() for _ in range(3)]
    job.run_until(lambda: all(node.checkpoint for node in nodes))
    for _ in range(10):
        if max(len(node.model) for node in job.nodes.values()) < 30:
            victims = job.running[1:] if spares_a_node else job.running
            inject(job, job.random.choice(faults), job.random.choice(victims))
            job.run(job.random.uniform(0, 9))
    job.run_until(lambda: not job.running)

    [model] = {node.model for node in job.nodes.values() if node.outcome == "finished"}
    assert len(model) == 40
    assert not any(isinstance(node.outcome, JobLostError) for node in job.nodes.values())
    assert job.record.job_id == job.written[0].job_id
    if job.spec.repeats_steps:
        assert {update.samples for update in model} == {tuple(range(BATCH))}
    return job, model


@pytest.mark.parametrize("seed", range(6))
def test_no_commit_is_lost_while_one_node_and_the_store_survive(seed):
    job, model = run_with_faults(seed, NODE_FAULTS, spares_a_node=True)
    states = list(dict.fromkeys(record.state for record in job.written))
    assert [state.id for state in states[1:-1]] == [update.round_id for update in model]
    assert all(later.descends_from(earlier) for earlier, later in itertools.pairwise(states))


@pytest.mark.parametrize("seed", range(10))
def test_the_job_ends_with_one_model_after_any_faults(seed):
    run_with_faults(seed, ALL_FAULTS, spares_a_node=False)


@pytest.mark.parametrize("seed", range(3))
def test_ancestry_matches_the_full_history(seed):
    generator = random.Random(seed)
    histories = {State(id="root"): ["root"]}
    continued = set()
    for index in range(40):
        parent = generator.choice(list(histories)[-4:])
        child = parent.child(f"s{index}", starts_branch=parent in continued or generator.random() < 0.3)
        continued.add(parent)
        histories[child] = [*histories[parent], child.id]
    for one, other in itertools.product(histories, repeat=2):
        assert one.common_index(other) == len(set(histories[one]) & set(histories[other])) - 1
        assert one.descends_from(other) == (other.id in histories[one][:-1])


@pytest.mark.parametrize("victim", [0, 1])
def test_a_failure_pauses_the_job_for_less_than_ten_seconds(victim):
    job = SimulatedJob()
    nodes = [job.start(), job.start()]
    train_to(job, nodes[0], 3)
    nodes.pop(victim).kill()
    assert train_to(job, nodes[0], job.record.step + 2) < 10


def test_a_node_that_leaves_is_not_waited_for():
    job = SimulatedJob()
    staying = job.start()
    leaving = job.start()
    train_to(job, staying, 3)
    stop(job, leaving)
    assert train_to(job, staying, job.record.step + 2) < SILENCE_SECONDS
    assert event_kinds(job) == {"joined", "left"}


@pytest.mark.parametrize("lost_writes", [3, WHOLE_STORE])
def test_running_nodes_restore_the_store(lost_writes):
    job = SimulatedJob()
    node = job.start()
    job.start()
    train_to(job, node, 8)
    before = node.model
    job.restart_server(lost_writes)
    train_to(job, node, 12)
    assert node.model[:8] == before


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_blank_node_that_finds_the_store_empty_yields_to_the_job(is_restarted):
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 8)
    before = node.model
    checkpoint = stop(job, node) if is_restarted else None
    job.restart_server(WHOLE_STORE)
    node.disconnect(5)
    blank = job.start()
    train_to(job, blank, 1)
    if is_restarted:
        job.start(checkpoint)
    train_to(job, blank, 12)
    assert blank.model[:8] == before


def test_the_newest_checkpoint_restores_a_lost_store():
    job = SimulatedJob()
    first = job.start()
    second = job.start()
    train_to(job, first, 3)
    older = stop(job, first)
    train_to(job, second, 8)
    newer = stop(job, second)
    job.restart_server(WHOLE_STORE)
    early = job.start(older)
    job.start()
    job.run(SHORT_WAIT_SECONDS / 2)
    job.start(newer)
    train_to(job, early, 12)
    assert early.model[: len(newer.model)] == newer.model


def test_a_blank_node_waits_for_a_saved_state():
    job = SimulatedJob()
    node = job.start(saves_every=0)
    train_to(job, node, 3)
    checkpoint = stop(job, node)
    blank = job.start()
    impatient = job.start(timeout=20)
    job.run(2 * LONG_WAIT_SECONDS)
    assert blank.model == ()
    assert isinstance(impatient.outcome, JobLostError)
    job.start(checkpoint)
    train_to(job, blank, 6)
    assert blank.model[: len(checkpoint.model)] == checkpoint.model


@pytest.mark.parametrize(("saves_every", "kept"), [(5, 5), (0, 0)])
def test_a_lost_state_is_replaced_by_its_newest_ancestor(saves_every, kept):
    job = SimulatedJob()
    node = job.start(saves_every=saves_every)
    train_to(job, node, 8)
    node.kill()
    blank = job.start()
    job.start(node.checkpoint)
    assert train_to(job, blank, 9) > SHORT_WAIT_SECONDS
    assert len(set(blank.model) & set(node.model)) == kept
    [event] = [event for event in job.record.events if event.kind == "rolled back"]
    assert f"{kept + 1} to 8" in event.detail


def test_a_checkpoint_of_an_abandoned_branch_neither_wins_nor_is_overwritten():
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 6)
    older = node.checkpoint
    train_to(job, node, 20)
    newer = stop(job, node)
    current = job.start(older)
    train_to(job, current, 7)
    late = job.start(newer)
    train_to(job, current, 10)
    assert isinstance(late.outcome, NodeRefusedError)
    assert late.checkpoint is newer


def evict(job, node):
    """Return the node's checkpoint, which has corrupt weights."""
    record = job.record.without(node.id).with_event("evicted", node.peers.own.node, job.now)
    job.write(record.replace(round_id=job.new_id()).encode(), job.log[-1].revision)
    job.run_until(lambda: node.outcome is not None)
    return replace(node.checkpoint, model=("corrupt",) * len(node.model))


@pytest.mark.parametrize("lost_writes", [0, WHOLE_STORE])
def test_the_job_prefers_an_older_checkpoint_to_that_of_an_evicted_node(lost_writes):
    job = SimulatedJob()
    healthy = job.start()
    faulty = job.start()
    train_to(job, faulty, 8)
    healthy.kill()
    checkpoint = evict(job, faulty)
    job.restart_server(lost_writes)
    resumed = job.start(checkpoint)
    job.run(2 * LONG_WAIT_SECONDS)
    assert not resumed.protocol.has_joined
    job.start(healthy.checkpoint)
    train_to(job, resumed, 12)
    assert resumed.model[:5] == healthy.checkpoint.model
    assert not resumed.checkpoint.is_evicted


def test_a_checkpoint_from_before_an_eviction_is_not_trusted_either():
    job = SimulatedJob()
    healthy = job.start()
    faulty = job.start(saves_every=1)
    train_to(job, faulty, 8)
    earlier = replace(faulty.checkpoint, model=("corrupt",) * 8)
    healthy.kill()
    evict(job, faulty)
    resumed = job.start(earlier)
    job.start(healthy.checkpoint)
    train_to(job, resumed, 12)
    assert resumed.model[:5] == healthy.checkpoint.model


@pytest.mark.parametrize(("outage", "is_rolled_back"), [(100, False), (1000, True)])
def test_a_stale_node_takes_over_only_once_a_lost_member_cannot_return(outage, is_rolled_back):
    job = SimulatedJob()
    member = job.start(saves_every=0, timeout=150)
    stale = job.start(saves_every=0, timeout=150)
    train_to(job, stale, 3)
    stale.freeze(30)
    job.run(29)
    member.disconnect(outage)
    before = member.model
    train_to(job, stale, len(before) + 2)
    assert (stale.model[: len(before)] != before) == is_rolled_back


def test_a_job_is_never_restored_over_its_successor_however_many_steps_it_has():
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 8)
    checkpoint = stop(job, node)
    job.restart_server(WHOLE_STORE)
    blank = job.start()
    train_to(job, blank, 2)
    abandoned = stop(job, blank)
    resumed = job.start(checkpoint)
    train_to(job, resumed, 10)
    late = job.start(replace(abandoned, record=abandoned.record.replace(step=500)))
    train_to(job, resumed, 15)
    assert isinstance(late.outcome, NodeRefusedError)
    assert job.record.job_id == checkpoint.record.job_id


def test_a_blank_node_that_has_overtaken_a_job_does_not_overwrite_its_checkpoints():
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 8)
    before = node.model
    job.restart_server(WHOLE_STORE)
    node.disconnect(40)
    job.start()
    job.run_until(lambda: node.outcome is not None)
    assert isinstance(node.outcome, NodeRefusedError)
    assert node.checkpoint.model == before


def test_the_checkpoint_of_an_evicted_node_starts_no_new_job():
    job = SimulatedJob()
    faulty = job.start()
    train_to(job, faulty, 3)
    checkpoint = evict(job, faulty)
    job.restart_server(WHOLE_STORE)
    resumed = job.start(checkpoint, spec=job.spec.replace(strategy="diloco"))
    job.run(5)
    assert isinstance(resumed.outcome, NodeRefusedError)


@pytest.mark.parametrize("does_member_return", [True, False])
def test_a_running_node_with_a_stale_state_waits_for_a_newer_checkpoint(does_member_return):
    job = SimulatedJob()
    member = job.start()
    stale = job.start(timeout=3 * LONG_WAIT_SECONDS)
    train_to(job, stale, 3)
    stale.freeze(30)  # as on standby, it is out of the job and keeps its state
    train_to(job, member, 12)
    checkpoint = stop(job, member)
    job.run(2 * LONG_WAIT_SECONDS)
    assert "rolled back" not in event_kinds(job)
    if not does_member_return:
        job.run_until(lambda: isinstance(stale.outcome, JobLostError))
        checkpoint = stale.checkpoint
    resumed = job.start(checkpoint)
    train_to(job, resumed, len(checkpoint.model) + 2)
    assert resumed.model[: len(checkpoint.model)] == checkpoint.model
    assert job.record.checkpoint_step <= job.record.step


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"recipe": {"checksum of the dataset, field 0": "1"}}, ["seed"]),
        ({"recipe": {"length of train_data": "1"}}, ["seed"]),
        ({"steps": 7}, ["new folder"]),
        ({"batch": 7}, []),
    ],
)
def test_the_advice_of_a_refusal_fits_the_difference(changes, advice):
    job = SimulatedJob()
    train_to(job, job.start(), 2)
    stranger = job.start(spec=job.spec.replace(**changes))
    job.run_until(lambda: stranger.outcome is not None)
    assert [words for words in ("seed", "new folder") if words in str(stranger.outcome)] == advice


@pytest.mark.parametrize("difference", ["lineage", "strategy", "batch", "steps"])
def test_a_node_of_another_training_is_refused(difference):
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 3)
    if difference == "lineage":
        earlier = SimulatedJob(seed=1)
        earlier.new_id()
        old = earlier.start()
        train_to(earlier, old, 20)
        stranger = job.start(stop(earlier, old))
    else:
        value = "diloco" if difference == "strategy" else 7
        stranger = job.start(spec=job.spec.replace(**{difference: value}))
    train_to(job, node, 8)
    assert isinstance(stranger.outcome, NodeRefusedError)
    assert difference in str(stranger.outcome)
    assert [event.node_id for event in job.record.events] == [node.id]


def test_a_job_that_never_took_a_step_can_be_started_with_other_options():
    job = SimulatedJob()
    first = job.start(min_nodes=2)
    job.run(10)
    assert first.model == ()
    first.kill()
    train_to(job, job.start(spec=job.spec.replace(strategy="diloco")), 2)


def test_nobody_trains_after_the_end_unless_the_job_is_extended():
    job = SimulatedJob(steps=10)
    node = job.start()
    train_to(job, node, 6)
    halfway = node.checkpoint
    job.run_until(lambda: node.outcome == "finished")
    late = [job.start(), job.start(halfway)]
    job.run_until(lambda: not job.running)
    assert [(type(each.outcome), len(each.model)) for each in late] == [(NodeRefusedError, 0), (NodeRefusedError, 5)]

    longer = job.start(node.checkpoint, spec=job.spec.replace(steps=12))
    job.run_until(lambda: longer.outcome == "finished")
    assert longer.model[:-2] == node.model


@pytest.mark.parametrize(("fault", "seconds"), [("disconnect", 40), ("freeze", 100)])
def test_a_node_comes_back_after_an_outage_or_any_sleep(fault, seconds):
    job = SimulatedJob()
    other = job.start()
    node = job.start(timeout=60)
    train_to(job, node, 3)
    getattr(node, fault)(seconds)
    job.run(seconds)
    train_to(job, node, len(other.model) + 3)


def test_a_node_gives_up_after_the_timeout():
    job = SimulatedJob()
    node = job.start(timeout=30)
    train_to(job, node, 3)
    node.disconnect(1000)
    assert 30 <= job.run_until(lambda: isinstance(node.outcome, JobLostError)) < 35


def test_malformed_values_do_not_stop_the_job():
    job = SimulatedJob()
    node = job.start()
    train_to(job, node, 3)
    for garbage in [b"\xff", b"{}", b'{"node": {"id": "a.>", "name": ""}}']:
        node.messages.append(garbage)
        node.heard["stranger"] = (garbage, job.now)
        job.write(garbage, job.log[-1].revision)
        train_to(job, node, len(node.model) + 2)
