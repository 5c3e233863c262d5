"""Lists everything that the fake CUDA device changes in PyTorch.

A test compares `PATCHED_ATTRIBUTES` with what `install` really replaces, and `assumptions` checks at start-up that
PyTorch still has them. These changes are not attributes:

* `backend` registers the PrivateUse1 device, writes a CUDA device guard into libc10's registry, and replaces one
  virtual method of its own guard.
* `kernels`, `sparse`, `autocast`, `pinned_memory` and `patches` register dispatcher kernels.
* `device_override` overwrites the device of tensors and generators in memory.
* `patches` extends TorchScript's table of builtins.
* `driver` hides the host's GPUs, and `import_hooks` and `fallbacks` add finders to `sys.meta_path`.
"""

from geartrain.user_scripts.fake_cuda.pinned_memory import TENSOR_FACTORIES, TENSOR_FACTORY_METHODS

PATCHED_ATTRIBUTES = {
    "attention": {"torch._C": "_can_use_flash_attention _can_use_mem_efficient_attention _can_use_cudnn_attention"},
    "autocast": {"torch": "set_autocast_enabled set_autocast_dtype clear_autocast_cache"},
    "backend": {"torch": "simulated_cuda", "torch.utils.backend_registration": "_privateuse1_backend_name"},
    "device_translation": {
        "torch": "device as_tensor asarray sparse_coo_tensor compile _has_compatible_shallow_copy_type",
        "torch._C": "_dispatch_key_for_device _group_tensors_by_device_and_dtype _set_default_tensor_type",
        "torch.cuda": "*Tensor",
        "torch.Tensor": "__new__ as_subclass device is_cuda data to new new_tensor cuda type _make_wrapper_subclass",
    },
    "compiler": {"torch._dynamo.eval_frame": "_stance"},
    "driver": {
        "torch._C": "_cuda_* _accelerator_* _nccl_version* _get_accelerator _has_cuda _host_emptyCache "
        "_set_cached_tensors_enabled",
        "torch.cuda": "_cudart _initialized _is_in_bad_fork _exchange_device _maybe_exchange_device _lazy_init "
        "_device_count_nvml _get_device_properties default_generators",
        "torch.cuda.nvtx": "_nvtx",
        "torch._C._distributed_c10d": "_hash_tensors",
        "torch.distributed": "ProcessGroupNCCL",
        "torch.distributed.distributed_c10d": "ProcessGroupNCCL _NCCL_AVAILABLE",
        "torch.version": "cuda",
    },
    "events": {
        "torch": "Stream Event",
        "torch.cuda": "Stream Event ExternalStream",
        "torch.cuda.streams": "Stream Event ExternalStream",
    },
    "fallbacks": {
        "torch.cuda": "_compile_kernel",
        "torch.utils.cpp_extension": "load load_inline",
        "torch.nn.attention.flex_attention": "flex_attention_hop _FLEX_ATTENTION_DISABLE_COMPILE_DEBUG",
    },
    "graphs": {
        "torch.cuda": "CUDAGraph graph",
        "torch.cuda.graphs": "CUDAGraph graph _cuda_isCurrentStreamCapturing _graph_pool_handle",
    },
    "patches": {
        "torch._C": "_broadcast* _scatter* _gather*",
        "torch._C._nested": "nested_tensor",
        "torch.autograd": "_engine_run_backward",
        "torch.autograd.graph": "_engine_run_backward",
        "torch.autograd.profiler": "_supported_activities emit_nvtx",
        "torch.backends.cudnn": "is_available is_acceptable version",
        "torch.cuda": "synchronize",
        "torch.distributed": "Reducer",
        "torch.distributed.Logger": "set_runtime_stats_and_log",
        "torch.jit.frontend.ExprBuilder": "build_Attribute build_Call",
    },
    "pinned": {
        "torch": " ".join(TENSOR_FACTORIES),
        "torch.Tensor": " ".join(["pin_memory", "is_pinned", *TENSOR_FACTORY_METHODS]),
    },
    "rng": {"torch": "Generator"},
    "storages": {
        "torch._C": "_construct_storage_from_data_pointer",
        "torch.Tensor": "untyped_storage",
        "torch.UntypedStorage": "__new__ __getitem__ to device resize_",
    },
}
"""The PyTorch attributes that fake CUDA replaces, as {patching module: {patched object: names}}.

Names are separated by spaces and may contain wildcards.
"""

ADDED_ATTRIBUTES = ("simulated_cuda", "_host_emptyCache", "_get_device_properties", "_hash_tensors", "ProcessGroupNCCL")
"""Those of the attributes that some builds of PyTorch do not have, mostly because they lack CUDA."""
