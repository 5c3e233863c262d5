"""The fake GPU fails the mistakes that a real one punishes, and accepts their fixes."""

import copy
import io
import threading
import time
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn

from tests.fake_cuda import activity, kernels, nccl, sanitizer
from tests.fake_cuda.processes import (
    ProcessError,
    StreamRaceError,
    init_process_group,
    launch_with_fake_gpus,
    with_fake_gpu,
)

pytestmark = pytest.mark.multi


def test_kernels_take_time_in_a_queue():
    def run():
        left = torch.ones(10, 20, device="cuda")
        right = torch.ones(20, 30, device="cuda")
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        kernels.flop_per_second = 2 * 10 * 20 * 30 / 0.2
        begin = time.monotonic()
        start.record()
        product = left @ right
        end.record()
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda._sleep(3600 * 10**9)  # nobody waits for this stream
            assert not any(torch.cuda.current_stream().query() for _ in range(100))
        product.sum().item()
        assert time.monotonic() - begin >= start.elapsed_time(end) / 1e3 >= 0.2

    with_fake_gpu(run)


def test_threads_that_use_the_device_are_recorded():
    def run():
        values = torch.ones(2, device="cuda")
        with activity.recording() as recorded:
            for name, work in {"copies": values.cpu, "uses the host": torch.ones(2).sum}.items():
                thread = threading.Thread(target=work, name=name)
                thread.start()
                thread.join()
        return recorded.threads

    assert with_fake_gpu(run) == {"copies"}


def test_operators_reject_mixed_devices():
    def work():
        on_cpu = torch.ones(2)
        on_gpu = on_cpu.cuda()
        mistakes = [
            lambda: on_gpu + on_cpu,
            lambda: on_cpu.sum().add_(on_gpu.sum()),
            lambda: torch.cat([on_gpu, on_cpu]),
            lambda: torch.neg(on_gpu, out=on_cpu),
            lambda: torch._foreach_add_([on_gpu], [on_cpu]),
            lambda: on_cpu[on_gpu.long()],
            lambda: on_gpu.normal_(generator=torch.Generator()),
            lambda: on_cpu.normal_(generator=torch.Generator("cuda")),
            on_gpu.numpy,
        ]
        for mistake in mistakes:
            with pytest.raises((RuntimeError, TypeError), match="device"):
                mistake()
        return (on_gpu[on_cpu.long()] * on_cpu.sum()).tolist()

    assert with_fake_gpu(work) == [2, 2]


def test_error_in_backward_reaches_the_test():
    def work():
        weight = torch.ones(2, device="cuda", requires_grad=True)
        weight.register_hook(lambda gradient: gradient + torch.ones(2))
        weight.sum().backward()

    with pytest.raises(ProcessError, match="same device"):
        with_fake_gpu(work)


def test_copies_and_checkpoints_keep_their_device():
    def work():
        model = copy.deepcopy(nn.Linear(2, 2).cuda())
        file = io.BytesIO()
        torch.save(model.weight, file)
        loaded = [torch.load(io.BytesIO(file.getvalue()), map_location=device) for device in (None, "cpu")]
        assert loaded[0].tolist() == loaded[1].tolist() == model.weight.tolist()
        with torch.autocast("cuda", torch.bfloat16):
            assert model(loaded[0]).dtype is torch.bfloat16
        return [str(weight.device) for weight in loaded]

    assert with_fake_gpu(work) == ["cuda:0", "cpu"]


@pytest.mark.parametrize("omitted", [None, "input wait", "record_stream", "output wait", "host wait"])
def test_each_missing_wait_is_a_race(omitted):
    def work():
        main = torch.cuda.current_stream()
        side = torch.cuda.Stream()
        inputs = torch.ones(4, device="cuda")
        if omitted != "input wait":
            side.wait_stream(main)
        with torch.cuda.stream(side):
            total = inputs[:2].sum()
        inputs[2:].zero_()  # the other half is free to use
        if omitted != "record_stream":
            inputs.record_stream(side)
        del inputs
        torch.zeros(4, device="cuda")
        if omitted != "output wait":
            side.record_event().wait()
        on_host = total.to("cpu", non_blocking=True)
        if omitted != "host wait":
            main.synchronize()
        return on_host.item()

    with pytest.raises(StreamRaceError) if omitted else nullcontext():
        assert with_fake_gpu(work) == 2


def test_synchronizations_and_host_copies_are_recorded():
    def work():
        values = torch.ones(8, device="cuda")
        with activity.recording() as seen:
            values.to("cpu", non_blocking=True)
            assert not seen.synchronizations
            values[:2].cpu()
            values.sum().item()
            values[values > 0]
            torch.tensor([1.0], device="cuda")
        return seen.host_copies, len(seen.synchronizations)

    assert with_fake_gpu(work) == ([32, 8], 4)


def test_memory_is_counted_until_it_is_freed():
    def work():
        parameters = 256 * 256
        model = nn.Linear(256, 256, bias=False).cuda()
        optimizer = torch.optim.Adam(model.parameters())
        model(torch.ones(1, 256, device="cuda")).sum().backward()
        optimizer.step()
        assert torch.cuda.memory_allocated() == 16 * parameters
        assert torch.cuda.max_memory_allocated() == 20 * parameters  # with the denominator of the update
        optimizer.zero_grad()
        offloaded = model.weight.detach().cpu().pin_memory()
        model.weight.untyped_storage().resize_(0)
        torch.cuda.reset_peak_memory_stats()
        assert torch.cuda.max_memory_allocated() == 8 * parameters
        del offloaded
        assert torch.cuda.host_memory_stats() == {"allocated_bytes.current": 0, "allocated_bytes.peak": 4 * parameters}

    with_fake_gpu(work)


def test_nccl_rejects_what_only_gloo_accepts():
    def work():
        init_process_group()
        values = torch.ones(4, device="cuda")
        with pytest.raises(RuntimeError, match="device type cpu"):
            dist.all_reduce(values.cpu())
        with pytest.raises(ValueError, match="contiguous"):
            dist.all_reduce(values[::2])
        with pytest.raises(RuntimeError, match="any source"):
            dist.recv(values)
        with pytest.raises(RuntimeError, match="Mismatched"):
            dist.all_reduce(values[dist.get_rank() :])
        dist.all_reduce(values)
        return str(values.device), values.sum().item()

    assert launch_with_fake_gpus(work) == [("cuda:0", 8), ("cuda:1", 8)]


def test_waiting_for_a_collective_orders_only_the_current_stream():
    def work():
        init_process_group()
        values = torch.ones(4, device="cuda")
        handle = dist.all_reduce(values, async_op=True)
        with torch.cuda.stream(torch.cuda.Stream()):
            handle.wait()
            values.sum()
        assert not sanitizer.races
        values.sum()

    with pytest.raises(StreamRaceError):
        launch_with_fake_gpus(work)


def test_groups_that_are_used_in_different_orders_time_out():
    def work():
        init_process_group()
        groups = [dist.new_group(), dist.new_group()]
        nccl.TIMEOUT = timedelta(seconds=0.1)
        with pytest.raises(RuntimeError, match=r"Timed out|closed|reset"):
            dist.all_reduce(torch.ones(1, device="cuda"), group=groups[dist.get_rank()], async_op=True)

    launch_with_fake_gpus(work)


def test_replay_of_messages_finds_hangs():
    there = activity.Message("group", False, 0, 1, 8)
    back = activity.Message("group", False, 1, 0, 8)
    assert not nccl.unmatched_messages([[[there], [back]], [[there], [back]]])
    assert not nccl.unmatched_messages([[[there, back]], [[back, there]]])
    assert nccl.unmatched_messages([[[there], [back]], [[back], [there]]])  # both send first
    assert nccl.unmatched_messages([[[there]], [[there._replace(is_batched=True)]]])
