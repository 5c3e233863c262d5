"""The store of a fixed job, between threads that are connected by a real server."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist

from geartrain.pool.fixed.messages import Attempt, JobMachine, RankAssignment
from geartrain.pool.fixed.rank import PoolRank
from geartrain.runtime.launch.owned_keys import owned_key

pytestmark = pytest.mark.multi


@pytest.fixture
def ranks(job_server, tmp_path):
    invite = job_server.machine_invite()
    invite.write(tmp_path / "invite")
    machine = JobMachine(id="m", user=invite.user, name=invite.machine_name, workers=2)
    attempt = Attempt(id="a", number=0, machines=(machine,))
    assignment = RankAssignment(kind="training", attempt=attempt, invite_file=tmp_path / "invite")
    ranks = [PoolRank(assignment, rank) for rank in range(2)]
    yield ranks
    with ThreadPoolExecutor() as threads:
        list(threads.map(PoolRank.finish, ranks))


def use(store):
    store.set("a", b"\n\0x")
    results = [store.get("a"), store.add("n", 2), store.add("n", 3), store.check(["a", "n"]), store.check(["z"])]
    results += [store.compare_set("c", "", "1"), store.compare_set("c", "0", "2"), store.compare_set("c", "1", "3")]
    with pytest.raises(RuntimeError):
        store.wait(["z"], timedelta(milliseconds=10))
    return [*results, store.num_keys(), store.delete_key("a"), store.delete_key("a")]


def test_other_rank_sees_what_a_store_of_pytorch_does(ranks):
    first, second = (dist.PrefixStore("p", rank.store.clone()) for rank in ranks)
    assert use(second) == use(dist.PrefixStore("p", dist.HashStore()))

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(second.get, "late")
        second.set(owned_key(1, "k"), "mine")  # is not held up by the wait
        first.set("late", first.get(owned_key(1, "k")))
        assert waiting.result() == b"mine"
    with pytest.raises(RuntimeError, match="may not change"):
        second.set(owned_key(2, "k"), "theirs")
