"""Strategies that shard or split the model across workers.

parallel            `Parallel`, which combines all kinds of parallelism on one device mesh
preset              the base class of its short forms: fsdp, hsdp, zero, tensor_parallel, pipeline and megatron
framework_config    DeepSpeed and Accelerate config files as options of `Parallel`
layout/             pipeline schedules, FSDP units and other arithmetic, without PyTorch
layer_sharding/     tensor, sequence, context and expert parallelism inside blocks
execution/          the worker that trains with a layout
"""
