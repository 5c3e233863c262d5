"""Wrappers around private PyTorch APIs, checked against PyTorch 2.10 to 2.16.

If one of these APIs changes, `tests/common/torch_compat/test_private_api.py` fails first.

* `process_groups`: a Python process group that DDP, FSDP2, DTensor and pipelining accept.
* `process_group_registry`: per-rank group tables for simulated ranks, and groups outside the user's default world.
* `autograd_dispatch`: autograd internals, dispatch modes, flash attention on meta tensors, DTensor and FSDP state.
* `autograd_graph`: the nodes and hooks of a backward pass.
* `backports`: fixes of later releases.
* `compiler`: code that `torch.compile` must skip.
* `data_attribute`: writes to tensors that their version counters miss.
* `modules`: module calls, operator schemas and FSDP units.
* `optimizer_steps`: optimizer steps that no hook sees.
* `introspection`: read-only access to the private state of operators, tensors and modules.
"""

from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch._subclasses.fake_tensor import FakeTensorMode as FakeTensorMode

from geartrain.common.torch_compat.autograd_dispatch import SLOW_IMPORTS as SLOW_IMPORTS
from geartrain.common.torch_compat.autograd_dispatch import TENSOR_ITEM_OP as TENSOR_ITEM_OP
from geartrain.common.torch_compat.autograd_dispatch import DispatchMode as DispatchMode
from geartrain.common.torch_compat.autograd_dispatch import at_end_of_backward as at_end_of_backward
from geartrain.common.torch_compat.autograd_dispatch import current_graph_task_id as current_graph_task_id
from geartrain.common.torch_compat.autograd_dispatch import (
    disable_subclass_torch_function as disable_subclass_torch_function,
)
from geartrain.common.torch_compat.autograd_dispatch import has_step_hooks as has_step_hooks
from geartrain.common.torch_compat.autograd_dispatch import hide_loader_worker_info as hide_loader_worker_info
from geartrain.common.torch_compat.autograd_dispatch import in_backward as in_backward
from geartrain.common.torch_compat.autograd_dispatch import in_nested_backward as in_nested_backward
from geartrain.common.torch_compat.autograd_dispatch import managed_by_fsdp as managed_by_fsdp
from geartrain.common.torch_compat.autograd_dispatch import mark_optimizer_stepped as mark_optimizer_stepped
from geartrain.common.torch_compat.autograd_dispatch import meta_flash_attention as meta_flash_attention
from geartrain.common.torch_compat.autograd_dispatch import post_accumulate_grad_hooks as post_accumulate_grad_hooks
from geartrain.common.torch_compat.autograd_dispatch import record_cpu_allocations as record_cpu_allocations
from geartrain.common.torch_compat.autograd_dispatch import run_backward as run_backward
from geartrain.common.torch_compat.autograd_dispatch import scale_tensors_in_place as scale_tensors_in_place
from geartrain.common.torch_compat.autograd_dispatch import tree_leaves as tree_leaves
from geartrain.common.torch_compat.autograd_dispatch import tree_map as tree_map
from geartrain.common.torch_compat.autograd_dispatch import without_dispatch_modes as without_dispatch_modes
from geartrain.common.torch_compat.backports import install_backports
from geartrain.common.torch_compat.datasets_streams import stream_skips_or_takes as stream_skips_or_takes
from geartrain.common.torch_compat.datasets_streams import stream_world_size as stream_world_size
from geartrain.common.torch_compat.process_group_registry import ProcessGroupArgs as ProcessGroupArgs
from geartrain.common.torch_compat.process_group_registry import ProcessGroupTable as ProcessGroupTable
from geartrain.common.torch_compat.process_group_registry import add_group_to_world as add_group_to_world
from geartrain.common.torch_compat.process_group_registry import clear_thread_group_table as clear_thread_group_table
from geartrain.common.torch_compat.process_group_registry import make_gloo_group as make_gloo_group
from geartrain.common.torch_compat.process_group_registry import make_local_store as make_local_store
from geartrain.common.torch_compat.process_group_registry import make_nccl_group as make_nccl_group
from geartrain.common.torch_compat.process_group_registry import make_prefix_store as make_prefix_store
from geartrain.common.torch_compat.process_group_registry import num_collectives_started as num_collectives_started
from geartrain.common.torch_compat.process_group_registry import per_thread_group_tables as per_thread_group_tables
from geartrain.common.torch_compat.process_group_registry import register_backend as register_backend
from geartrain.common.torch_compat.process_group_registry import register_groups_in_thread as register_groups_in_thread
from geartrain.common.torch_compat.process_group_registry import set_default_group as set_default_group
from geartrain.common.torch_compat.process_group_registry import set_thread_group_table as set_thread_group_table
from geartrain.common.torch_compat.process_group_registry import wrap_new_groups as wrap_new_groups
from geartrain.common.torch_compat.process_groups import CollectiveBuffers as CollectiveBuffers
from geartrain.common.torch_compat.process_groups import CollectiveCall as CollectiveCall
from geartrain.common.torch_compat.process_groups import ForwardCollectiveFn as ForwardCollectiveFn
from geartrain.common.torch_compat.process_groups import ForwardingGroup as ForwardingGroup
from geartrain.common.torch_compat.process_groups import IdenticalMetaTensorList as IdenticalMetaTensorList
from geartrain.common.torch_compat.process_groups import PythonProcessGroup as PythonProcessGroup
from geartrain.common.torch_compat.process_groups import all_gather_single as all_gather_single
from geartrain.common.torch_compat.process_groups import recv_source_rank as recv_source_rank
from geartrain.common.torch_compat.process_groups import reduce_op_name as reduce_op_name
from geartrain.common.torch_compat.process_groups import reduce_scatter_single as reduce_scatter_single
from geartrain.common.torch_compat.rank_view import RankView as RankView

install_backports()
