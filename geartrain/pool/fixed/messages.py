"""What the launcher of a fixed job tells the machines, and what they tell their ranks. See also `RanksReport`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from pydantic import Field, NonNegativeInt

from geartrain.common.job_record import Identifier, Message
from geartrain.network.invite import USER_PATTERN
from geartrain.pool.environment import FIXED_JOB_VARIABLE
from geartrain.runtime.launch.launcher_env import make_torchrun_env

FixedKind = Literal["training", "program"]
"""geartrain's own ranks exchange only JSON and tensors. Those of another program unpickle what they receive."""


class JobMachine(Message):
    """A machine of an attempt.

    Attributes:
        id: Its `RanksReport.id`.
        workers: The number of its ranks.
    """

    id: Identifier
    user: str = Field(pattern=f"^{USER_PATTERN}$")
    name: str
    workers: int = Field(ge=1)


class Attempt(Message):
    """One start of all ranks. They are numbered in the order of `machines`, which begin with the main node.

    Attributes:
        number: How many attempts came before.
    """

    id: Identifier
    number: NonNegativeInt
    machines: tuple[JobMachine, ...]

    @property
    def nodes(self) -> list[int]:
        """The position of each rank's machine."""
        return [node for node, machine in enumerate(self.machines) for _ in range(machine.workers)]

    def includes(self, machine_id: str) -> bool:
        return any(machine.id == machine_id for machine in self.machines)


class FixedOffer(Message):
    """The part of a `JobOffer` that makes its job a fixed one. `attempt` is None while the launcher waits."""

    kind: FixedKind
    attempt: Attempt | None = None


class RankAssignment(Message):
    """What a rank knows besides torchrun's variables."""

    kind: FixedKind
    attempt: Attempt
    invite_file: Path

    @classmethod
    def of_process(cls) -> RankAssignment | None:
        """Return this process's assignment, if a pool has started it in a fixed job."""
        text = os.environ.get(FIXED_JOB_VARIABLE)
        return cls.model_validate_json(text) if text else None

    def variables(self, machine_id: str) -> list[dict[str, str]]:
        """Return the environment of each process on a machine."""
        own = {FIXED_JOB_VARIABLE: self.model_dump_json()}
        attempt = self.attempt
        if self.kind == "training" and len(attempt.machines) == 1:  # it starts its own workers and servers
            return [own]
        own |= {"TORCHELASTIC_USE_AGENT_STORE": "False", "TORCHELASTIC_RESTART_COUNT": str(attempt.number)}
        processes = []
        for rank, node in enumerate(attempt.nodes):
            machine = attempt.machines[node]
            if machine.id == machine_id:
                # Nothing listens there, but programs expect the variables.
                variables = make_torchrun_env(rank, attempt.nodes, address="127.0.0.1", port=1, run_id=attempt.id)
                if machine.workers > 1:
                    variables["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS", "1")
                processes.append(variables | own)
        return processes
