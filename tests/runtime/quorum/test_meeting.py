"""What hosts conclude from the requests in a quorum."""

import pytest

from geartrain.runtime.quorum.meeting import Request, Version, count_votes, find_job, must_go_alone, plan_round

RUNNING = Version(name="round 3", step=11, rounds=3)
STALE = Version(name="round 2", step=7, rounds=2)
NEW = Version(name="initial", step=0)


def request(host, version=RUNNING, purpose="start", *, step=15, job="a", **fields):
    fields.setdefault("is_finishing", purpose == "end")
    return Request(
        host=host,
        nonce=host,
        purpose=purpose,
        job={"": job},
        data="",
        weight=1,
        version=version,
        step=step,
        workers=(),
        **fields,
    )


def plan(*requests):
    planned = plan_round(requests)
    assert plan_round(requests[::-1]) is None or plan_round(requests[::-1]).name == planned.name
    return planned and ("".join(r.host for r in planned.current), "".join(r.host for r in planned.behind))


def test_new_and_stale_hosts_get_the_state_of_the_running_ones():
    assert plan(request("a", NEW), request("b", NEW), request("c"), request("d", STALE)) == ("c", "abd")


def test_the_first_host_gives_the_initial_weights_unless_most_agree():
    other = Version(name="other", step=0)
    assert plan(request("a", NEW), request("b", other)) == ("a", "b")
    assert plan(request("a", NEW), request("b", other), request("c", other)) == ("bc", "a")


def test_hosts_at_the_same_step_with_other_weights_do_not_mix():
    twin = Version(name="another round 3", step=11, rounds=3)
    assert plan(request("a", twin), request("b"), request("c")) == ("bc", "a")


@pytest.mark.parametrize(("saved_step", "expected"), [(14, ("a", "b")), (16, ("a", "b")), (17, ("b", "a"))])
def test_a_checkpoint_wins_only_if_it_is_ahead_of_the_job(saved_step, expected):
    """The job is in its 16th step. A host that is pre-empted in it completes it alone, and saves."""
    assert plan(request("a", step=15), request("b", Version(name="saved", step=saved_step))) == expected


def test_no_round_begins_while_one_is_open():
    assert plan(request("a", purpose="vote"), request("b", NEW)) is None


def test_a_repeated_round_admits_nobody():
    assert plan(request("a", purpose="repeat"), request("b", NEW)) == ("a", "")


def test_a_host_whose_round_has_passed_completes_it_alone():
    requests = [request("a"), request("b", STALE, "repeat"), request("c", purpose="repeat")]
    assert [must_go_alone(own, requests) for own in requests] == [False, True, False]


def test_the_job_ends_with_its_first_host():
    others = [request("b"), request("c", NEW)]
    assert plan(request("a", is_finishing=True), *others) == ("a", "")
    assert plan(request("a", purpose="end"), *others) == ("a", "bc")
    assert plan(request("a", STALE, "end"), *others) == ("b", "c")


def test_a_round_counts_only_if_it_has_succeeded_on_all_that_remain():
    own = request("a", purpose="vote", round="4", succeeded=True)
    assert count_votes(own, [own, request("b", NEW), request("c", STALE, "vote", round="3")])
    assert not count_votes(own, [own, request("b", purpose="vote", round="4")])
    assert not count_votes(own, [own, request("b", purpose="repeat")])


def test_two_attempts_at_one_round_do_not_both_count():
    late = request("a", purpose="vote", round="4", succeeded=True)
    repeated = request("b", purpose="vote", round="4 again", succeeded=True)
    assert [count_votes(own, [late, repeated]) for own in (late, repeated)] == [False, False]


def test_a_host_that_is_left_out_of_the_last_round_cannot_fail_it():
    waiting = request("b", purpose="repeat")
    assert plan(request("a", purpose="repeat", is_finishing=True), waiting) == ("a", "")
    own = request("a", purpose="vote", round="4", succeeded=True, is_finishing=True)
    assert count_votes(own, [own, waiting])


def test_hosts_of_another_job_cannot_displace_the_running_one():
    ahead = Version(name="saved", step=100)
    assert find_job([request("a", ahead, job="x"), request("b", ahead, job="x"), request("c")]) == {"": "a"}
