"""Tests of launcher detection, using the variables that the real launchers set."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.launch.launcher_env import LaunchEnv, detect_launcher, first_slurm_host

TORCHRUN = {
    "TORCHELASTIC_RUN_ID": "none",
    "RANK": "5",
    "WORLD_SIZE": "8",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "4",
    "MASTER_ADDR": "node-0",
    "MASTER_PORT": "41234",
}
SLURM = {
    "SLURM_JOB_ID": "17",
    "SLURM_STEP_ID": "0",
    "SLURM_NTASKS": "11",
    "SLURM_STEP_NUM_TASKS": "11",
    "SLURM_STEP_TASKS_PER_NODE": "4(x2),3",
    "SLURM_STEP_NODELIST": "gpu[03-04],big1",
    "SLURM_PROCID": "8",
    "SLURM_NODEID": "2",
    "SLURM_LOCALID": "0",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "1",
    "OMPI_COMM_WORLD_SIZE": "2",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "PMIX_RANK": "1",
}
MPICH = {"PMI_RANK": "3", "PMI_SIZE": "4", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2", "MASTER_ADDR": "a"}
PYTORCHJOB = {
    "KUBERNETES_SERVICE_HOST": "10.0.0.1",
    "RANK": "2",
    "WORLD_SIZE": "4",
    "MASTER_ADDR": "job-master-0",
    "MASTER_PORT": "23456",
}
RAY = {
    "RAY_JOB_ID": "01000000",
    "RANK": "1",
    "WORLD_SIZE": "2",
    "LOCAL_RANK": "0",
    "LOCAL_WORLD_SIZE": "1",
    "NODE_RANK": "1",
    "MASTER_ADDR": "192.0.2.2",
    "MASTER_PORT": "40167",
}

TABLE = {
    "torchrun": (TORCHRUN, ("torchrun", 5, 8, 1, 4, "node-0", 41234)),
    "torchrun in a job of Slurm": (SLURM | TORCHRUN, ("torchrun", 5, 8, 1, 4, "node-0", 41234)),
    "srun": (SLURM, ("srun", 8, 11, 0, 3, "gpu03", 21717)),
    "srun with an address": (SLURM | {"MASTER_ADDR": "b", "MASTER_PORT": "9"}, ("srun", 8, 11, 0, 3, "b", 9)),
    "srun --mpi=pmi2": (SLURM | {"PMI_RANK": "8", "PMI_SIZE": "11"}, ("srun", 8, 11, 0, 3, "gpu03", 21717)),
    "Open MPI": (OPEN_MPI, ("mpirun of Open MPI", 1, 2, 1, 2, "127.0.0.1", 29500)),
    "Open MPI in a job of Slurm": (SLURM | OPEN_MPI, ("mpirun of Open MPI", 1, 2, 1, 2, "127.0.0.1", 29500)),
    "MPICH": (MPICH, ("mpiexec of MPICH or Intel MPI", 3, 4, 1, 2, "a", 29500)),
    "PyTorchJob": (PYTORCHJOB, ("Kubernetes", 2, 4, 0, 1, "job-master-0", 23456)),
    "torchrun in a PyTorchJob": (PYTORCHJOB | TORCHRUN, ("torchrun", 5, 8, 1, 4, "node-0", 41234)),
    "Ray Train": (RAY, ("Ray Train", 1, 2, 0, 1, "192.0.2.2", 40167)),
    "variables by hand": (
        {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "a"},
        ("a launcher that sets RANK and WORLD_SIZE", 0, 2, None, None, "a", 29500),
    ),
}


@pytest.mark.parametrize("case", TABLE)
def test_launcher_variables_are_parsed(case):
    environ, (launcher, rank, size, local_rank, local_size, address, port) = TABLE[case]
    assert detect_launcher(environ) == LaunchEnv(
        launcher=launcher,
        rank=rank,
        size=size,
        local_rank=local_rank,
        local_size=local_size,
        address=address,
        port=port,
        may_restart=case == "Ray Train",
    )


BATCH_SCRIPT = {name: SLURM[name] for name in ("SLURM_JOB_ID", "SLURM_NTASKS", "SLURM_PROCID", "SLURM_LOCALID")}


@pytest.mark.parametrize("environ", [{}, {"WORLD_SIZE": "4"}, BATCH_SCRIPT, {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}])
def test_standalone_process_has_no_launcher(environ):
    """A batch script of Slurm is one process, though its variables tell of all tasks of the job."""
    assert detect_launcher(environ) is None


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({**TORCHRUN, "RANK": "8"}, "process 8 of 8"),
        ({**TORCHRUN, "RANK": "one"}, "RANK='one' is not an integer"),
        ({**OPEN_MPI, "OMPI_COMM_WORLD_LOCAL_SIZE": "1"}, "set MASTER_ADDR"),
    ],
)
def test_invalid_launcher_variables_raise(environ, message):
    with pytest.raises(ConfigurationError, match=message):
        detect_launcher(environ)


def test_torchrun_env_round_trips():
    found = detect_launcher(SLURM)
    assert found is not None
    assert detect_launcher(found.torchrun_env() | {"TORCHELASTIC_RUN_ID": "x"}) == LaunchEnv(
        **{**vars(found), "launcher": "torchrun"}
    )


@pytest.mark.parametrize(
    ("hosts", "first"),
    [("a", "a"), ("a,b[1-2]", "a"), ("gpu[03-05,9],login", "gpu03"), ("r[1-2]n[07,9]", "r1n07"), ("", "")],
)
def test_first_host_parses_slurm_node_list(hosts, first):
    assert first_slurm_host(hosts) == first


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        (TORCHRUN | {"RANK": "4", "LOCAL_RANK": "0"}, True),
        (TORCHRUN, False),
        (SLURM, False),  # the first process of the third node
        (SLURM | {"SLURM_PROCID": "0", "SLURM_NODEID": "0"}, True),
    ],
)
def test_each_torchrun_has_an_output_of_its_own_and_srun_has_one(environ, expected):
    assert detect_launcher(environ).is_first_in_its_output == expected
