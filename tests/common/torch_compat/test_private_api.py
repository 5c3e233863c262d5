"""Canary tests that fail first when a private PyTorch API changes."""

import re
import warnings
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch._C import _distributed_c10d as core
from torch.distributed import _functional_collectives as functional
from torch.distributed import distributed_c10d as c10d
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.flop_counter import FlopCounterMode

from geartrain.cli import output
from geartrain.common import torch_compat
from geartrain.common.errors import ConfigurationError
from geartrain.common.torch_compat import (
    CollectiveCall,
    ProcessGroupTable,
    PythonProcessGroup,
    meta_flash_attention,
    per_thread_group_tables,
    reduce_op_name,
)
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups, wrap_new_groups
from geartrain.core.context import Context
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.simulated.torch_version import check_torch_version

ROOT = Path(__file__).parents[3]
CLUSTER = load_cluster("ethernet-10g")


def test_older_torch_is_refused_and_newer_gets_a_warning(recwarn, monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "")  # so that it is restored
    for tested in ("2.10.0+cpu", "2.16.0"):
        check_torch_version(tested)
    assert not recwarn
    with pytest.raises(ConfigurationError):
        check_torch_version("2.9.1")
    for newer in ("2.17.0a0+git1234", "3.0.0"):
        with pytest.warns(UserWarning, match=re.escape(newer)):
            check_torch_version(newer)


def test_commands_show_the_location_only_of_others_warnings():
    with output.format_own_warnings_plainly():
        assert ".py" not in warnings.formatwarning("untested", UserWarning, output.__file__, 1)
        assert "train.py" in warnings.formatwarning("untested", UserWarning, "train.py", 1)


def test_renamed_collectives_are_imported_from_torch_compat():
    """`from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single`, not those of `dist`."""
    named = re.compile(r"\bdist\.(all_gather|reduce_scatter)_single\b")
    sources = [path for path in (ROOT / "geartrain").rglob("*.py") if path.parent.name != "torch_compat"]
    assert [path.name for path in sources if named.search(path.read_text())] == []


def test_only_one_module_calls_the_backends_reduce_scatter():
    """Gloo's sends twice the bytes. The simulator never runs on Gloo."""
    call = re.compile(r"\b(reduce_scatter_single|reduce_scatter_tensor|dist\.reduce_scatter)\(")
    sources = [path for path in (ROOT / "geartrain").rglob("*.py") if path.parent.name != "torch_compat"]
    callers = {path.name for path in sources if call.search(path.read_text())}
    assert callers == {"native.py", "step_graph_replay.py"}


def test_world_table_has_the_fields_that_torch_keeps():
    ours = ProcessGroupTable()
    theirs = c10d._World()
    missing = {name for name in dir(theirs) if not name.startswith("_")} - set(vars(ours)) - {"pg_config_info"}
    assert missing == set()
    private = {name for name in vars(type(theirs)) if name.startswith("_") and not name.startswith("__")}
    assert private == set()


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_temporary_groups_leave_nothing_in_the_world_table(is_wrapped):
    """An entry that stays keeps its group and Gloo's threads alive."""

    def table_sizes():
        names = [name for name in dir(c10d._world) if name.startswith("pg_") and name != "pg_config_info"]
        return {name: len(getattr(c10d._world, name)) for name in names}

    before = table_sizes()
    with temporary_process_groups():
        if is_wrapped:
            wrap_new_groups(lambda group, name, ranks: RecordingGroup())
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        assert table_sizes() != before
    assert table_sizes() == before


def test_python_group_overrides_all_collective_methods():
    used_names = {
        "allreduce", "allreduce_coalesced", "broadcast", "reduce", "allgather", "allgather_coalesced",
        "_allgather_base", "all_gather_single", "all_gather_single_coalesced",
        "allgather_into_tensor_coalesced", "reduce_scatter", "_reduce_scatter_base",
        "reduce_scatter_single", "reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced",
        "gather", "scatter", "alltoall", "alltoall_base", "all_to_all_single", "barrier",
        "monitored_barrier", "send", "recv", "recv_anysource",
    }  # fmt: skip
    assert used_names <= set(vars(PythonProcessGroup))
    if torch.__version__ < "2.13":
        used_names = {name for name in used_names if "_single" not in name}
    assert used_names <= set(vars(dist.ProcessGroup))


def test_gloo_group_timeout_outlasts_a_run():
    """Gloo aborts a receive at the group's timeout. PyTorch's default of 30 minutes would kill an idle server."""
    group = torch_compat.make_gloo_group(dist.HashStore(), 0, 1)
    assert group._get_backend(torch.device("cpu")).options._timeout > timedelta(days=90)


def test_allocations_are_recorded_in_order():
    """Relies on the profiler's private memory events."""
    addresses = []
    events = torch_compat.record_cpu_allocations(lambda: addresses.append(torch.empty(10).data_ptr()))
    assert events == [(addresses[0], 40), (addresses[0], -40)]


class RecordingGroup(PythonProcessGroup):
    """A process group that records the collectives called on it."""

    def __init__(self) -> None:
        super().__init__(0, 2)
        self.calls: list[CollectiveCall] = []

    def launch(self, call, forward):
        self.calls.append(call)
        return dist.Work()

    def post_send(self, tensor, destination, tag):
        raise NotImplementedError

    post_recv = post_send


def test_a_group_may_be_called_with_options_or_with_bare_values():
    group = RecordingGroup()
    x = torch.ones(4)
    group.allreduce([x])
    group.allreduce(x, dist.ReduceOp.MAX)
    group.broadcast(x, 1)
    group.reduce(x, 1, dist.ReduceOp.MIN)
    group.allgather([x, x], x)
    group.reduce_scatter(x, [x, x], dist.ReduceOp.PRODUCT)
    group.gather([], x, 1)
    group.scatter(x, [x, x], 0)
    options = dist.AllreduceCoalescedOptions()
    options.reduceOp = dist.ReduceOp.BAND
    group.allreduce_coalesced([x, x], options)
    calls = [(c.kind, None if c.op is None else reduce_op_name(c.op), c.root, len(c.items)) for c in group.calls]
    assert calls == [
        ("all_reduce", "sum", 0, 1),
        ("all_reduce", "max", 0, 1),
        ("broadcast", None, 1, 1),
        ("reduce", "min", 1, 1),
        ("all_gather", None, 0, 1),
        ("reduce_scatter", "product", 0, 1),
        ("gather", None, 1, 1),
        ("scatter", None, 0, 1),
        ("all_reduce", "band", 0, 2),
    ]


def test_coalesced_ops_share_one_work_handle():
    """Covers point-to-point ops on a Python group whose backend supports coalescing, as NCCL does."""
    waited = []

    class Told(dist.Work):
        def __init__(self, name):
            super().__init__()
            self.name = name

        def wait(self, timeout=None):
            waited.append(self.name)
            return True

    class Sending(RecordingGroup):
        def post_send(self, tensor, destination, tag):
            return Told(f"send {tag}")

        def post_recv(self, tensor, source, tag):
            return Told(f"recv {tag}")

    group = Sending()
    x = torch.ones(4)
    with c10d._coalescing_manager(group, torch.device("cpu"), async_ops=True) as batch:
        group.send([x], 1, 5)
        group.recv([x], 1, 6)
    group.send([x], 1, 7)
    (work,) = batch.works
    assert (work.wait(), waited) == (True, ["send 5", "recv 6"])


def test_world_is_restored():
    before = c10d._world
    with per_thread_group_tables():
        assert c10d._world is not before
        assert c10d._world.pg_names == {}
    assert c10d._world is before
    assert hasattr(core, "_set_thread_isolation_mode")
    assert torch._C._current_graph_task_id() == -1 and torch._C._current_autograd_node() is None


def run_ddp_and_functional_collectives(ctx: Context) -> list[float]:
    """Run DDP and functional collectives, which look up their group by name."""
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(4, 4))
    model(torch.full((2, 4), ctx.rank + 1.0)).sum().backward()
    gradient = model.module.weight.grad
    assert gradient is not None
    total = functional.all_reduce(torch.tensor([ctx.rank + 1.0]), "sum", ctx.workers)
    all_gather = functional.all_gather_tensor if torch.__version__ < "2.13" else functional.all_gather_single
    named = all_gather(torch.tensor([float(ctx.rank)]), 0, ctx.everyone)
    return [gradient[0, 0].item(), *functional.wait_tensor(total).tolist(), *named.tolist()]


def test_ddp_and_functional_collectives_work_in_background_task():
    def main(ctx: Context) -> object:
        background_results: list[list[float]] = []
        ctx.spawn(lambda: background_results.append(run_ddp_and_functional_collectives(ctx)), "background").join()
        return run_ddp_and_functional_collectives(ctx), background_results[0]

    expected = [3.0, 3.0, 0.0, 1.0]
    assert SimulatedEngine().run(main, CLUSTER, workers=2).results == [(expected, expected)] * 2
    assert not dist.is_initialized()


def test_background_task_sees_later_group_changes():
    def main(ctx: Context) -> object:
        found: list[list[float]] = []
        requests = ctx.queue()
        answered = ctx.queue()

        def answer() -> None:
            while (group := requests.get()) is not None:
                summed = functional.all_reduce(torch.tensor([ctx.rank + 1.0]), "sum", group)
                found.append(functional.wait_tensor(summed).tolist())
                answered.put(None)

        background = ctx.spawn(answer, "background")
        for ranks in ([0, 1], [ctx.rank]):
            group = dist.new_group(ranks, use_local_synchronization=True)
            requests.put(group)
            answered.get()
            dist.destroy_process_group(group)
        requests.put(ctx.workers)
        requests.put(None)
        background.join()
        return found

    results = SimulatedEngine().run(main, CLUSTER, workers=2).results
    assert results == [[[3.0], [rank + 1.0], [3.0]] for rank in range(2)]
    assert not dist.is_initialized()


def test_meta_flash_attention_has_correct_shapes_and_backward():
    """The shapes are those of the public function on real tensors; FLOP are counted in one operation each way."""
    q, k, v = (torch.empty(2, 3, 5, 8, device="meta", requires_grad=True) for _ in range(3))
    seen = meta_flash_attention(q, k, v, 0.0, True)
    real = torch.nn.functional.scaled_dot_product_attention(*(torch.randn(2, 3, 5, 8) for _ in range(3)))
    assert (seen.shape, seen.dtype) == (real.shape, real.dtype)
    with FlopCounterMode(display=False) as counted:
        meta_flash_attention(q, k, v, 0.0, True).sum().backward()
    assert (q.grad.shape, k.grad.shape, v.grad.shape) == (q.shape, k.shape, v.shape)
    assert counted.get_total_flops() == (4 + 10) * 2 * 3 * 5 * 5 * 8


def test_in_backward_is_true_in_hooks_but_not_final_callbacks():
    x = torch.ones(1, requires_grad=True)
    events: list[object] = []

    def hook(gradient: torch.Tensor) -> None:
        events.append(("hook", torch_compat.in_backward()))
        torch_compat.at_end_of_backward(lambda: events.append(("end", torch_compat.in_backward())))

    x.register_hook(hook)
    (x * 2).backward()
    assert events == [("hook", True), ("end", False)]
    assert not torch_compat.in_backward()


def test_groups_count_their_collectives():
    """The count is used to detect optimizers that communicate."""
    group = torch_compat.make_gloo_group(dist.HashStore(), 0, 1)
    before = group._get_sequence_number_for_group()
    group.allreduce([torch.ones(1)]).wait()
    assert group._get_sequence_number_for_group() == before + 1
    ours = RecordingGroup()
    ours.allreduce([torch.ones(1)])
    assert ours._get_sequence_number_for_group() == 1


def test_fsdp_managed_modules_are_detected():
    def main(ctx):
        model = nn.Sequential(nn.Linear(2, 2))
        before = torch_compat.managed_by_fsdp(model[0])
        fully_shard(model)
        return before, torch_compat.managed_by_fsdp(model[0])

    assert SimulatedEngine().run(main, CLUSTER, workers=2).results == [(False, True)] * 2
