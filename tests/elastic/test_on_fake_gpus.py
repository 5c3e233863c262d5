"""Elastic jobs on GPUs that work through a queue: shares, waits of the host, and the threads that use the device."""

import importlib
import time

import pytest
import torch

import geartrain as gt
from geartrain.comm import offload_plan
from geartrain.common import devices
from geartrain.common.errors import ConfigurationError
from tests.fake_cuda import activity, streams
from tests.fake_cuda.processes import run_nodes_with_fake_gpus, with_fake_gpu
from tests.job_server import start_server
from tests.tiers import slow

pytestmark = [
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:::lightning"),
    pytest.mark.filterwarnings("ignore:barrier"),  # PyTorch's, about a call in Lightning
    pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning"),
    pytest.mark.timeout(300),
]

STEPS = 12
LONG_STEPS = 48
MAX_SYNCHRONIZATIONS = 3
LOOK_AHEAD = "ddp:codec=int4,delay=1"


@pytest.fixture
def gpu_loops():
    """Lightning and Transformers are slow to import, and read the system's fonts, so not while tests are collected."""
    return importlib.import_module("tests.elastic.gpu_loops")


def run_job(folder, node, min_nodes=2):
    with start_server(folder / "server", min_nodes=min_nodes) as server:
        return run_nodes_with_fake_gpus(node, server.invite.encode())


@pytest.mark.parametrize("loop", ["attach", "train", slow("Trainer"), slow("Lightning")])
def test_shares_follow_the_speed_of_the_gpus(loop, gpu_loops, tmp_path):
    def node(index):
        streams.stop_host_time()
        gpu_loops.set_speed(seconds_per_batch=[1, 3][index])
        sizes = []
        gpu_loops.LOOPS[loop]("auto", STEPS, sizes.append)
        return sizes[-1]

    assert run_job(tmp_path, node) == [gpu_loops.BATCH * 3 // 4, gpu_loops.BATCH // 4]


@pytest.mark.parametrize(
    ("loop", "strategy", "options"),
    [
        slow("attach", "ddp", {}),
        ("attach", LOOK_AHEAD, {}),
        slow("train", "ddp:codec=int4", {"reads_more": True}),
        slow("train", LOOK_AHEAD, {"reads_more": True}),
        ("train", "local_sgd:period=4", {}),
        ("Trainer", LOOK_AHEAD, {}),
        ("Lightning", "auto", {}),
    ],
)
def test_the_training_thread_rarely_waits_for_the_gpu(loop, strategy, options, gpu_loops, tmp_path):
    def node(index):
        streams.stop_host_time()  # or a busy host could make a node look too slow for a share
        gpu_loops.set_speed(seconds_per_batch=1)
        counts = []
        with activity.recording() as recorded:
            gpu_loops.LOOPS[loop](
                strategy, STEPS, lambda size: counts.append(len(recorded.synchronizations)), **options
            )
        return recorded.synchronizations[counts[-6] : counts[-2]]

    for places in run_job(tmp_path, node):
        own = [place for place in places if not place.startswith("transformers.")]  # it has three in any run
        assert 0 < len(own) <= 4 * MAX_SYNCHRONIZATIONS, " ".join(own)


@pytest.mark.parametrize(
    "strategy",
    [
        "diloco:period=2,delay=1,codec=int8,error_feedback=true",
        slow("streaming_diloco:period=2,fragments=2,outer_optimizer=torch.optim:Adafactor,offload_state=true"),
    ],
)
def test_local_sgd_offloads_only_on_a_node_whose_memory_is_short(strategy, tmp_path):
    def train(index, short_nodes):
        streams.stop_host_time()
        offload_plan.MAX_RESIDENT_NUMEL = 0
        offload_plan._BUCKETS_PER_MODEL = 3
        if index in short_nodes:
            torch.cuda.mem_get_info = lambda device=None: (2**10, 2**34)
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16)).cuda()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gt.attach(model, optimizer, strategy=strategy, checkpoint_every=0) as job:
            for _ in job.steps(6):
                optimizer.zero_grad()
                model(torch.ones(16, device="cuda")).square().mean().backward()
                optimizer.step()
            fragments = job.step_hooks._fragments.values()
            places = {tensor.device.type for fragment in fragments for tensor in fragment.host_tensors()}
        return places, torch.nn.utils.parameters_to_vector(model.parameters()).tolist()

    _, (_, expected) = run_job(tmp_path / "offloaded", lambda index: train(index, short_nodes=(0, 1)))
    roomy, short = run_job(tmp_path / "mixed", lambda index: train(index, short_nodes=(1,)))
    assert (roomy[0], short[0]) == ({"cuda"}, {"cpu"})
    assert roomy[1] == short[1] == pytest.approx(expected, abs=1e-5)


def imitate_apple_gpu():
    devices.SINGLE_THREAD_DEVICE_TYPES.add("cuda")


def test_a_mac_and_a_pc_cut_a_large_model_into_the_same_buckets(gpu_loops, tmp_path):
    def node(index):
        offload_plan.MAX_RESIDENT_NUMEL = 0
        offload_plan._BUCKETS_PER_MODEL = 3
        if index == 1:
            imitate_apple_gpu()
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64)).cuda()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with activity.recording() as recorded, gt.attach(model, optimizer, strategy=LOOK_AHEAD) as job:
            for _ in job.steps(6):
                optimizer.zero_grad()
                model(torch.ones(64, device="cuda")).square().mean().backward()
                optimizer.step()
        return recorded.threads, dict(job.ctx.elastic.rounds_by_num_nodes)

    (_, pc_rounds), (mac_threads, mac_rounds) = run_job(tmp_path, node)
    assert pc_rounds == mac_rounds == {2: 6}
    assert mac_threads == {"MainThread"}


@pytest.mark.parametrize("strategy", [slow("ddp"), LOOK_AHEAD, slow("diloco:period=4,codec=int8,delay=2")])
def test_only_the_training_thread_uses_an_apple_gpu(strategy, gpu_loops, tmp_path):
    """The main node saves checkpoints, and sends its state to a node that joins late."""
    has_begun = tmp_path / "begun"

    def node(index):
        imitate_apple_gpu()
        sizes = []

        def on_forward(size):
            sizes.append(size)
            if index == 0 and len(sizes) > 2 and min(sizes) == gpu_loops.BATCH:  # it is still alone
                has_begun.touch()
                time.sleep(0.02 * len(sizes))

        while index > 0 and not has_begun.exists():
            time.sleep(0.02)
        with activity.recording() as recorded:
            gpu_loops.task_loop(strategy, LONG_STEPS, on_forward, checkpoint_every=15)
        return recorded.threads, len(sizes)

    (main_threads, _), (other_threads, num_steps) = run_job(tmp_path, node, min_nodes=1)
    assert main_threads == other_threads == {"MainThread"}
    assert 2 < num_steps < LONG_STEPS


def test_a_strategy_cannot_compute_in_a_thread_on_an_apple_gpu():
    def run():
        imitate_apple_gpu()
        ctx = gt.init()
        ctx.spawn(lambda: None, "host", uses_device=False).join()
        with pytest.raises(ConfigurationError, match="thread"):
            ctx.spawn(lambda: None, "device")

    with_fake_gpu(run)
