"""Private names of PyTorch, which only this package and `geartrain.common.torch_compat.compiler` touch; checked against 2.10 to 2.14.

`tests/common/torch_compat/test_private_api.py` fails first.

Five things need them:

* `process_groups`: a process group in Python that DDP, FSDP2, DTensor and pipelining accept. PyTorch calls it under old
  and new method names; it turns all of them into one kind of value, a `Call`, or a send or receive.
* `worlds`: PyTorch keeps one table of groups per process. The simulator needs one per rank (ranks are threads), shared
  with the rank's lanes; a run needs groups that the user's default world does not contain (workers + services). The
  tables also tell how many collectives have begun.
* `operations`:
    * the autograd engine: start it, whether a backward is running, and a callback at its end;
    * `DispatchMode`: who prices, times or traces operations has to see them;
    * `flash_attention_shapes`: the fused attention of CUDA devices, where there are only shapes;
    * `arrived`: `DTensor` returns tensors that are still under way;
    * which modules FSDP manages, so that they exchange by themselves.
"""

from torch._C._distributed_c10d import Store as Store
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor

from geartrain.common.torch_compat.operations import READ_NUMBER as READ_NUMBER
from geartrain.common.torch_compat.operations import SLOW_IMPORTS as SLOW_IMPORTS
from geartrain.common.torch_compat.operations import DispatchMode as DispatchMode
from geartrain.common.torch_compat.operations import allocations as allocations
from geartrain.common.torch_compat.operations import arrived as arrived
from geartrain.common.torch_compat.operations import at_end_of_backward as at_end_of_backward
from geartrain.common.torch_compat.operations import backward_number as backward_number
from geartrain.common.torch_compat.operations import backward_with as backward_with
from geartrain.common.torch_compat.operations import flash_attention_shapes as flash_attention_shapes
from geartrain.common.torch_compat.operations import gradient_hooks as gradient_hooks
from geartrain.common.torch_compat.operations import in_backward as in_backward
from geartrain.common.torch_compat.operations import in_nested_backward as in_nested_backward
from geartrain.common.torch_compat.operations import is_composed as is_composed
from geartrain.common.torch_compat.operations import managed_by_fsdp as managed_by_fsdp
from geartrain.common.torch_compat.operations import without_dispatch as without_dispatch
from geartrain.common.torch_compat.process_groups import Alike as Alike
from geartrain.common.torch_compat.process_groups import Call as Call
from geartrain.common.torch_compat.process_groups import Forward as Forward
from geartrain.common.torch_compat.process_groups import ForwardingGroup as ForwardingGroup
from geartrain.common.torch_compat.process_groups import Item as Item
from geartrain.common.torch_compat.process_groups import PythonGroup as PythonGroup
from geartrain.common.torch_compat.process_groups import all_gather_single as all_gather_single
from geartrain.common.torch_compat.process_groups import reduce_op_name as reduce_op_name
from geartrain.common.torch_compat.process_groups import reduce_scatter_single as reduce_scatter_single
from geartrain.common.torch_compat.process_groups import source_of as source_of
from geartrain.common.torch_compat.worlds import GroupRequest as GroupRequest
from geartrain.common.torch_compat.worlds import WorldTable as WorldTable
from geartrain.common.torch_compat.worlds import adopt_world as adopt_world
from geartrain.common.torch_compat.worlds import claim_nccl as claim_nccl
from geartrain.common.torch_compat.worlds import default_store as default_store
from geartrain.common.torch_compat.worlds import enter_default_group as enter_default_group
from geartrain.common.torch_compat.worlds import enter_group as enter_group
from geartrain.common.torch_compat.worlds import gloo_group as gloo_group
from geartrain.common.torch_compat.worlds import kill_after as kill_after
from geartrain.common.torch_compat.worlds import leave_world as leave_world
from geartrain.common.torch_compat.worlds import nccl_group as nccl_group
from geartrain.common.torch_compat.worlds import new_world as new_world
from geartrain.common.torch_compat.worlds import num_collectives as num_collectives
from geartrain.common.torch_compat.worlds import prefixed as prefixed
from geartrain.common.torch_compat.worlds import redirected_groups as redirected_groups
from geartrain.common.torch_compat.worlds import register_backend as register_backend
from geartrain.common.torch_compat.worlds import register_groups as register_groups
from geartrain.common.torch_compat.worlds import rendezvous_at as rendezvous_at
from geartrain.common.torch_compat.worlds import store_of_one as store_of_one
from geartrain.common.torch_compat.worlds import worlds_per_thread as worlds_per_thread
from geartrain.common.torch_compat.worlds import wrap_new_groups as wrap_new_groups
