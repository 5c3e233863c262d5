"""A script for `geartrain simulate` that trains strategies on the CPU and on simulated GPUs, and prints what it saw.

Usage: simulated_gpu_script.py attach|train|counted|evaluated|resume|staged WORKERS STRATEGY...
"""

import itertools
import json
import os
import sys
import threading
import traceback
from dataclasses import asdict, dataclass, field

import torch
import torch.distributed as dist
from geartrain.user_scripts.fake_cuda import events, rng, sanitizer
from geartrain.user_scripts.ranks.gpu_timing import SimulatedGpu
from geartrain.user_scripts.ranks.launch import _JobContext
from geartrain.user_scripts.ranks.process_group import SchedulerBackedProcessGroup
from geartrain.user_scripts.ranks.scheduler_client import get_client
from torch import nn
from torch.utils.data import TensorDataset

import geartrain
from geartrain.common import compute_accounting
from geartrain.runtime.launch import cuda_timestamps
from geartrain.runtime.real.logging_process_group import RecordingGroup
from geartrain.strategies import parse
from geartrain.training.task.rng import fork_rng
from tests.conformance.cases import SPECIALIZED_TASKS
from tests.conformance.tasks import CurveFitTask

STEPS = 4
BATCH = 24
cpu_rng_states = {}


@dataclass
class Observations:
    """What a rank did in one run. The first three cover the steps between the first and the last.

    Attributes:
        host_messages: Bytes of the largest tensor that gloo carried.
        host_copies: Bytes of the largest copy from the GPU to the host.
        synchronizations: Where the main thread waited for all the work that it had launched.
        nccl_calls: Each thread's NCCL sends and receives, as batches of (group, batched, source, target, bytes).
        nccl_collectives: Number of collectives that NCCL ran in those steps.
        races: What the stream sanitizer found.
    """

    host_messages: int = 0
    host_copies: int = 0
    synchronizations: list = field(default_factory=list)
    nccl_calls: dict = field(default_factory=dict)
    nccl_collectives: int = 0
    races: list = field(default_factory=list)
    in_steps: bool = False


seen = Observations()


def before(owner, name):
    """Call the decorated function, with the same arguments, before each call of a method."""

    def install(observer):
        method = getattr(owner, name)

        def observed(*args, **kwargs):
            observer(*args, **kwargs)
            return method(*args, **kwargs)

        setattr(owner, name, observed)

    return install


def observe():
    def on_synchronization(*_):
        if seen.in_steps and threading.current_thread() is threading.main_thread():
            frames = [frame for frame in traceback.extract_stack() if "geartrain" in frame.filename]
            frames = [
                frame
                for frame in frames
                if not any(name in frame.filename for name in ("user_scripts", "script.py", "op_timing"))
            ]
            seen.synchronizations.append(f"{os.path.basename(frames[-1].filename)}:{frames[-1].name}")

    def on_message(tensors):
        if seen.in_steps:
            seen.host_messages = max([seen.host_messages, *(t.nbytes for t in tensors if not t.is_cuda)])

    compute_accounting.is_op_timing_paused = lambda: False  # what takes no virtual time still runs on a real GPU
    before(SimulatedGpu, "_synchronize_stream")(on_synchronization)
    before(cuda_timestamps.DeviceTimestamps, "now")(on_synchronization)
    before(events.Stream, "synchronize")(on_synchronization)

    @before(events.Event, "record")
    def _(event, stream=None):
        event.launched_ops = get_client().shared.host.gpu_ops

    @before(events.Event, "synchronize")
    def _(event):
        is_pending = event.time > get_client().sim_thread.now
        if is_pending and event.launched_ops == get_client().shared.host.gpu_ops:  # nothing is queued behind it
            on_synchronization()

    @before(_JobContext, "mark_step")
    def _(ctx, step, phase, **values):
        if phase == "begin" and ctx.role == "worker":
            seen.in_steps = 0 < step < STEPS - 1

    @before(SimulatedGpu, "_time_host_device_copy")
    def _(gpu, target, source, *options):
        if seen.in_steps and target.get_device() < 0:
            seen.host_copies = max(seen.host_copies, target.nbytes)

    @before(SchedulerBackedProcessGroup, "launch")
    def _(group, call, forward):
        on_message([tensor for item in call.items for tensor in item.inputs])
        if seen.in_steps and group.test_uses_nccl:
            seen.nccl_collectives += 1

    @before(SchedulerBackedProcessGroup, "_post_p2p")
    def _(group, tensor, is_send, peer, tag, position):
        on_message([tensor])
        if tensor.is_cuda:
            calls = seen.nccl_calls.setdefault(threading.current_thread().name, [])
            if not group._coalesced_works:  # not within a batch, or its first operation
                calls.append([])
            ends = (group.rank(), peer) if is_send else (peer, group.rank())
            batched = group._coalesced_works is not None
            calls[-1].append([group.test_name, batched, *(group._ranks[end] for end in ends), tensor.nbytes])

    @before(SchedulerBackedProcessGroup, "set_requested_backend")
    def _(group, backend, *args, **kwargs):
        group.test_uses_nccl = "nccl" in str(backend)
        group.test_name = sys._getframe(2).f_locals.get("name", "")


def sanitize():
    def locate():
        for frame, line in traceback.walk_stack(sys._getframe(1)):
            name = frame.f_globals["__name__"]
            if name.startswith("geartrain") and not any(part in name for part in ("scripts", "engines", "common")):
                return name, line
        return None

    def report(tensor, earlier, later, access):
        seen.races.append(f"{access} at {later.location} during {earlier.name} at {earlier.location}")

    checker = sanitizer.StreamSanitizer(locate, report)
    shared = get_client().shared
    shared.gpu.attach_sanitizer(checker)
    shared.on_comm_launch = lambda work, kind, _, *buffers: checker.on_communication(work, kind, *buffers[:2])


def draw_as_on_cpu(generator, kernel):
    """Give a GPU generator the values of a CPU generator with its seed, so that random strategies can be compared."""
    seed, offset = generator.initial_seed(), generator.get_offset()
    with torch.random.fork_rng(devices=[]):
        torch.set_rng_state(cpu_rng_states[seed, offset] if offset else torch.Generator().manual_seed(seed).get_state())
        result = kernel()
        cpu_rng_states[seed, offset + 4] = torch.get_rng_state()
    generator.set_offset(offset + 4)
    return result


class EvenWidthTask(CurveFitTask):
    """A task with a hidden layer that two tensor-parallel ranks can split."""

    def build_model(self, seed):
        with fork_rng(seed):
            return nn.Sequential(nn.Linear(3, 32), nn.Tanh(), nn.Linear(32, 2))


def make_task(strategy):
    return SPECIALIZED_TASKS[strategy.name]() if strategy.task_kind else EvenWidthTask(linear=True, rate=0.1)


def run_train(strategy, rank, workers, device, steps=STEPS, **options):
    """Return the losses and the final metrics."""
    task = make_task(strategy)
    result = geartrain.train(
        task, strategy=strategy, workers=workers, steps=steps, batch=BATCH, device=device, **options
    )
    return [*result.quality.losses.values(), *result.quality.metrics.values()]


def masked_loss(model, batch):
    inputs, mask = batch
    count = mask.sum()
    return ((model(inputs) - inputs[:, :2]).square() * mask).sum() / count, count


def run_counted(strategy, rank, workers, device):
    """Return the losses of a task that counts its items. So few are labeled that some batches have none."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(STEPS * BATCH, 3, generator=generator)
    mask = torch.zeros(STEPS * BATCH, 2)
    mask[:4] = 1
    mask[4:7, 0] = 1
    task = geartrain.Task(
        model=lambda: nn.Sequential(nn.Linear(3, 32), nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 2)),
        train_data=TensorDataset(inputs, mask),
        eval_data=TensorDataset(inputs, torch.ones_like(mask)),
        loss=masked_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.02),
    )
    result = geartrain.train(task, strategy=strategy, workers=workers, steps=STEPS, batch=BATCH, device=device)
    return [*result.quality.losses.values(), *result.quality.metrics.values()]


def run_evaluated(strategy, rank, workers, device):
    """Return the metrics of a model whose table and wide layer are evaluated in place, and whose head is gathered."""
    tokens = torch.arange(BATCH * 4).view(BATCH, 4) * 7 % 4096
    task = geartrain.Task(
        model=lambda: nn.Sequential(nn.Embedding(4096, 256), nn.Linear(256, 512), nn.Linear(512, 8)),
        train_data=TensorDataset(tokens),
        eval_data=TensorDataset(tokens[:4]),
        eval_batch_size=2,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.02),
    )
    result = geartrain.train(task, strategy=strategy, workers=workers, steps=1, batch=BATCH, device=device)
    return list(result.quality.metrics.values())


def run_staged(strategy, rank, workers, device):
    """Train with the mistakes that the tests must notice: copies through the host, and no waits between streams."""
    events.Stream.wait_stream = lambda *_: None
    goes_through_host = RecordingGroup._goes_through_host
    RecordingGroup._goes_through_host = lambda group, tensor, source, tag: tensor.is_cuda
    try:
        return run_train(strategy, rank, workers, device)
    finally:
        RecordingGroup._goes_through_host = goes_through_host


def run_resumed(strategy, rank, workers, device):
    """Train half of the steps, and resume from their checkpoint."""
    run_train(strategy, rank, workers, device, STEPS // 2, out=f"{strategy}-{device}")
    return run_train(strategy, rank, workers, device, out=f"{strategy}-{device}", resume=True)


def run_attached(strategy, rank, workers, device):
    """Return this rank's final weights."""
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    ctx, task = geartrain.init(), make_task(strategy)
    assert ctx.device.type == device
    model, batches = task.build_model(0).to(device), task.batches(rank, workers, BATCH, 0)

    def closure():
        optimizer.zero_grad()
        loss = task.batch_loss(model, batch)
        loss.backward()
        return loss

    with geartrain.attach(strategy, model, task.build_optimizer(model), ctx) as optimizer:
        for _ in range(STEPS):
            batch = batches.take().to(ctx.device)
            optimizer.step(closure)
    dist.destroy_process_group()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def main(mode, workers, texts):
    rank = int(os.environ["RANK"])
    runs = {
        "attach": run_attached,
        "train": run_train,
        "counted": run_counted,
        "evaluated": run_evaluated,
        "resume": run_resumed,
        "staged": run_staged,
    }
    run = runs[mode]
    rng.Generator.run_random_kernel = draw_as_on_cpu
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    observe()
    sanitize()
    for index, (text, device) in enumerate(itertools.product(texts, ("cpu", "cuda"))):
        seen.__init__()
        values = run(parse(text), rank, workers, device)
        dist.TCPStore("localhost", 1 + index, int(os.environ["WORLD_SIZE"]))  # waits for all ranks
        print(json.dumps({"strategy": text, "device": device, "rank": rank, "values": values, **asdict(seen)}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
