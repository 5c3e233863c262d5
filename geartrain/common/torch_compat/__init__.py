"""Wrappers around private PyTorch APIs, checked against PyTorch 2.10 to 2.14.

If one of these APIs changes, `tests/common/torch_compat/test_private_api.py` fails first.

* `process_groups`: a Python process group that DDP, FSDP2, DTensor and pipelining accept.
* `worlds`: per-rank process group tables for simulated ranks, and groups outside the user's default world.
* `operations`: autograd engine internals, dispatch modes, flash attention on meta tensors, DTensor and FSDP state.
* `compiler`: hooks into `torch.compile`.
* `sharding`: module calls, operator schemas and FSDP units.
"""

from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor

from geartrain.common.torch_compat.operations import SLOW_IMPORTS as SLOW_IMPORTS
from geartrain.common.torch_compat.operations import TENSOR_ITEM_OP as TENSOR_ITEM_OP
from geartrain.common.torch_compat.operations import DispatchMode as DispatchMode
from geartrain.common.torch_compat.operations import at_end_of_backward as at_end_of_backward
from geartrain.common.torch_compat.operations import current_graph_task_id as current_graph_task_id
from geartrain.common.torch_compat.operations import gradient_hooks as gradient_hooks
from geartrain.common.torch_compat.operations import has_step_hooks as has_step_hooks
from geartrain.common.torch_compat.operations import hide_loader_worker_info as hide_loader_worker_info
from geartrain.common.torch_compat.operations import in_backward as in_backward
from geartrain.common.torch_compat.operations import in_nested_backward as in_nested_backward
from geartrain.common.torch_compat.operations import is_composite_op as is_composite_op
from geartrain.common.torch_compat.operations import managed_by_fsdp as managed_by_fsdp
from geartrain.common.torch_compat.operations import mark_optimizer_stepped as mark_optimizer_stepped
from geartrain.common.torch_compat.operations import meta_flash_attention as meta_flash_attention
from geartrain.common.torch_compat.operations import multiply_all as multiply_all
from geartrain.common.torch_compat.operations import record_allocations as record_allocations
from geartrain.common.torch_compat.operations import run_backward as run_backward
from geartrain.common.torch_compat.operations import tree_map as tree_map
from geartrain.common.torch_compat.operations import wait_for_async_tensor as wait_for_async_tensor
from geartrain.common.torch_compat.operations import without_dispatch as without_dispatch
from geartrain.common.torch_compat.operations import without_subclass_overrides as without_subclass_overrides
from geartrain.common.torch_compat.process_groups import CollectiveBuffers as CollectiveBuffers
from geartrain.common.torch_compat.process_groups import CollectiveCall as CollectiveCall
from geartrain.common.torch_compat.process_groups import ForwardCall as ForwardCall
from geartrain.common.torch_compat.process_groups import ForwardingGroup as ForwardingGroup
from geartrain.common.torch_compat.process_groups import PythonProcessGroup as PythonProcessGroup
from geartrain.common.torch_compat.process_groups import RepeatedMetaChunks as RepeatedMetaChunks
from geartrain.common.torch_compat.process_groups import all_gather_single as all_gather_single
from geartrain.common.torch_compat.process_groups import recv_source_rank as recv_source_rank
from geartrain.common.torch_compat.process_groups import reduce_op_name as reduce_op_name
from geartrain.common.torch_compat.process_groups import reduce_scatter_single as reduce_scatter_single
from geartrain.common.torch_compat.worlds import GroupRequest as GroupRequest
from geartrain.common.torch_compat.worlds import WorldTable as WorldTable
from geartrain.common.torch_compat.worlds import add_group_to_world as add_group_to_world
from geartrain.common.torch_compat.worlds import clear_thread_world as clear_thread_world
from geartrain.common.torch_compat.worlds import default_store as default_store
from geartrain.common.torch_compat.worlds import fake_nccl_available as fake_nccl_available
from geartrain.common.torch_compat.worlds import make_gloo_group as make_gloo_group
from geartrain.common.torch_compat.worlds import make_local_store as make_local_store
from geartrain.common.torch_compat.worlds import make_nccl_group as make_nccl_group
from geartrain.common.torch_compat.worlds import make_prefix_store as make_prefix_store
from geartrain.common.torch_compat.worlds import num_collectives as num_collectives
from geartrain.common.torch_compat.worlds import override_rendezvous as override_rendezvous
from geartrain.common.torch_compat.worlds import redirected_groups as redirected_groups
from geartrain.common.torch_compat.worlds import register_backend as register_backend
from geartrain.common.torch_compat.worlds import register_groups as register_groups
from geartrain.common.torch_compat.worlds import reset_world as reset_world
from geartrain.common.torch_compat.worlds import set_default_group as set_default_group
from geartrain.common.torch_compat.worlds import set_thread_world as set_thread_world
from geartrain.common.torch_compat.worlds import set_torchrun_kill_timeout as set_torchrun_kill_timeout
from geartrain.common.torch_compat.worlds import worlds_per_thread as worlds_per_thread
from geartrain.common.torch_compat.worlds import wrap_new_groups as wrap_new_groups
