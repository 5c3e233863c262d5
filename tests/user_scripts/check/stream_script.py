"""Uses CUDA streams correctly or, given an argument, without one wait per function. Comments mark the racing lines."""

import io
import os
import sys
import threading
from unittest import mock

import torch
import torch.distributed as dist

from geartrain.training.task.batch import _copy_ahead

CORRECT = len(sys.argv) == 1


def read_after_write(x):
    with torch.cuda.stream(side):
        x[:6].add_(1)  # earlier
    x[6:].sum()
    if CORRECT:
        main.wait_stream(side)
    x[2:].sum()  # later


def event_recorded_too_early(x):
    event = main.record_event()
    x.sum()  # earlier
    if CORRECT:
        event.record()
    side.wait_event(event)
    with torch.cuda.stream(side):
        x.zero_()  # later


def freed_while_in_use(x, protect=lambda batch: batch.record_stream(main)):
    for _ in range(2):
        with torch.cuda.stream(side):
            batch = x.clone()  # later
        main.wait_stream(side)
        batch.sum()  # earlier
        if CORRECT:
            protect(batch)
        del batch


def pool_waits_instead_of_record_stream(x):
    freed_while_in_use(x, lambda _: side.wait_stream(main))


def early_host_read(x):
    host = x.to("cpu", non_blocking=True)  # earlier
    while CORRECT and not main.query():
        pass
    host.tolist()  # later


def pinned_buffer_refilled(x):
    pageable = torch.ones(8)
    x.copy_(pageable, non_blocking=True)
    pinned = pageable.zero_().pin_memory()
    x.copy_(pinned, non_blocking=True)  # earlier
    if CORRECT:
        x.sum().item()
    pinned.zero_()  # later


def collective_before_its_input(x):
    x.add_(1)  # earlier
    if CORRECT:
        side.wait_stream(main)
    with torch.cuda.stream(side):
        dist.all_reduce(x)  # later


def wait_on_another_stream(x):
    with torch.cuda.stream(side):
        future = dist.all_reduce(x, async_op=True).get_future()  # earlier
        future.wait()
    if CORRECT:
        future.wait()
    x.sum()  # later


def future_that_is_not_awaited(x):
    future = dist.all_reduce(x, async_op=True).get_future()  # earlier
    if CORRECT:
        torch.futures.wait_all([future])
    x.sum()  # later


def saved_before_its_copy_ends(x):
    host = x.to("cpu", non_blocking=True)  # earlier
    if CORRECT:
        main.synchronize()
    torch.save(host, io.BytesIO())  # later


def offloaded_activation(x):
    def pack(tensor):
        with torch.cuda.stream(side):
            return tensor.to("cpu", non_blocking=True)

    def unpack(host):
        with torch.cuda.stream(side):
            tensor = host.to("cuda", non_blocking=True)  # earlier
        if CORRECT:
            main.wait_stream(side)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, unpack):
        loss = x.requires_grad_().sin().sum()
    loss.backward()  # later


def stream_of_a_thread(x):
    def work():
        torch.cuda.set_stream(main if CORRECT else side)
        x.add_(1)  # earlier

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    x.sum()  # later


def backward_follows_the_streams_of_forward(x):
    with torch.cuda.stream(side):
        loss = x.requires_grad_().exp().sin().sum()
    loss.backward()
    x.grad.sum()
    with torch.cuda.stream(side):
        x.exp()


def batch_prefetcher(x):
    wait_stream = torch.cuda.Stream.wait_stream if CORRECT else lambda *_: None
    with mock.patch.object(torch.cuda.Stream, "wait_stream", wait_stream):
        batch = _copy_ahead(torch.ones(8), x.device)  # earlier
    batch.sum()  # later


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    main = torch.cuda.current_stream()
    side = torch.cuda.Stream()
    for case in [value for value in globals().values() if getattr(value, "__module__", "") == __name__]:
        tensor = torch.ones(8, device="cuda")
        torch.cuda.synchronize()
        case(tensor)
        torch.cuda.synchronize()
