"""Five standard bugs. They are injected into PyTorch, so that they reach any program that uses DDP."""

import itertools

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader


def _use_comm_hook(hook):
    initialize = DistributedDataParallel.__init__

    def initialize_with_hook(model, *args, **kwargs):
        initialize(model, *args, **kwargs)
        model.register_comm_hook(None, hook)

    DistributedDataParallel.__init__ = initialize_with_hook


def no_exchange():
    _use_comm_hook(noop_hook)


def wrong_scale():
    def sum_hook(state, bucket):
        future = dist.all_reduce(bucket.buffer(), async_op=True).get_future()
        return future.then(lambda done: done.value()[0])

    _use_comm_hook(sum_hook)


def same_data():
    iterate = DataLoader.__iter__

    def iterate_first_shard(loader):
        sampler = loader.batch_sampler
        while sampler is not None:
            for name in vars(sampler).keys() & {"rank", "process_index"}:
                setattr(sampler, name, 0)
            sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
        return iterate(loader)

    DataLoader.__iter__ = iterate_first_shard


def lost_state():
    torch.optim.Optimizer.load_state_dict = lambda optimizer, state: None


def lone_collective():
    steps = itertools.count()

    def reduce_on_rank_zero(optimizer, args, kwargs):
        if next(steps) == 2 and dist.is_initialized() and dist.get_rank() == 0:
            dist.all_reduce(torch.ones(1, device="cuda"))

    register_optimizer_step_post_hook(reduce_on_rank_zero)
