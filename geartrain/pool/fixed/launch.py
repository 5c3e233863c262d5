"""Makes the pool the launcher of geartrain's own commands, in place of torchrun."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial

import torch.distributed as dist

from geartrain.common.torch_compat import make_prefix_store
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.core.datagrams import DatagramEndpoint
from geartrain.network.group import ChannelGroup
from geartrain.network.mailbox import Mailbox
from geartrain.pool.fixed.datagrams import ChannelDatagrams
from geartrain.pool.fixed.rank import PoolRank, pool_rank
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.runtime.launch.launcher_env import detect_launcher
from geartrain.runtime.launch.node_discovery import LaunchTopology, NodeInfo, local_node_info, read_store_value
from geartrain.runtime.launch.owned_keys import owned_key
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_launch_numbers = itertools.count()


@contextmanager
def connect_to_pool(timeout: float) -> Iterator[LaunchedJob]:
    """Meet the other ranks of this process's fixed job; see `replace_launcher`."""
    rank = pool_rank()
    env = detect_launcher()
    assert env is not None, "the pool sets the variables of torchrun"
    name = f"launch-{next(_launch_numbers)}"
    store = make_prefix_store(rank.store, name)
    store.set(owned_key(rank.rank, "node"), json.dumps(asdict(local_node_info())))
    infos = []
    for other, node in enumerate(rank.nodes):
        info = read_store_value(store, owned_key(other, "node"), NodeInfo)
        infos.append(replace(info, machine=str(node), name=rank.assignment.attempt.machines[node].name))
    launch = LaunchedJob(LaunchTopology(replace(env, launcher="the pool"), tuple(infos)), store, timeout)
    launch.open_links = partial(_PoolLinks, rank, name)
    with temporary_process_groups():
        yield launch


class _PoolLinks:
    """The `RunLinks` of a run on the processes `members`."""

    def __init__(self, rank: PoolRank, launch_name: str, run_name: str, members: Sequence[int]) -> None:
        self._rank = rank
        self._name = f"{launch_name}/{run_name}"
        self._members = members
        self._mailbox = Mailbox(rank.channel(self._name))
        self._endpoints: list[ChannelDatagrams] = []

    def group(self, name: str, ranks: Sequence[int]) -> dist.ProcessGroup:
        return ChannelGroup(self._mailbox, name, [self._members[rank] for rank in ranks])

    def datagrams(self, name: str, recorder: RankLogRecorder, size: int) -> DatagramEndpoint:
        channel = self._rank.channel(f"{self._name}/{name}")
        self._endpoints.append(ChannelDatagrams(name, channel, self._members, recorder, size))
        return self._endpoints[-1]

    def close(self, error: str | None) -> None:
        if error is not None:
            self._mailbox.channel.abort(error)
        self._mailbox.close()
        for endpoint in self._endpoints:
            endpoint.close()
