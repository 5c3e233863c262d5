"""Importing this module makes Accelerate use FSDP and DeepSpeed on CPU processes, over gloo.

Without GPUs, Accelerate ignores those settings and trains whole replicas.
"""

import os

from accelerate import DistributedType, PartialState

os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", DistributedType.MULTI_GPU)

if os.environ.get("DS_ACCELERATOR") == "cpu":
    import deepspeed.comm.torch

    deepspeed.comm.torch.build_shm_op = lambda: None  # an optional extension, which it would compile first
