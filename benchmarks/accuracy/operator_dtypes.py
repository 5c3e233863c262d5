"""The dtypes that CUDA's operators accept, according to PyTorch's operator database (OpInfo).

The database describes public functions, and the simulated GPU runs ATen operators. `derive_table` runs the database's
samples on the CPU to find the operator behind each difference between the devices. `agreement` then runs them on the
simulated GPU. Both run in a process of their own, because the simulated GPU cannot be uninstalled.
"""

from __future__ import annotations

import itertools
import json
import multiprocessing
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
from geartrain.user_scripts.cuda_streams import GpuTimeline
from geartrain.user_scripts.fake_cuda import FakeGpuSpec, install
from geartrain.user_scripts.fake_cuda.operator_dtypes import (
    TABLE_FILE,
    compute_in_wider_dtype,
    deciding_dtype,
    table_key,
)

from benchmarks.common.results import File, Header, Outputs
from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.introspection import operator_database

T = TypeVar("T")

_DTYPES = (
    *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex32, torch.complex64, torch.complex128),
)
_SAMPLES_PER_DTYPE = 4
_QUICK_FUNCTIONS = ("mm", "histc", "nn.functional.avg_pool3d")


class _OperatorRecorder(DispatchMode):
    """Records the operators that run, and those that the CPU runs only in a wider dtype."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: set[tuple[str, torch.dtype]] = set()
        self.widened: set[tuple[str, torch.dtype]] = set()

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        dtype = deciding_dtype(args)
        if dtype is None or op.is_view:
            return op(*args, **kwargs)
        entry = (table_key(op.name()), dtype)
        self.seen.add(entry)
        try:
            return op(*args, **kwargs)
        except RuntimeError:
            result = compute_in_wider_dtype(op, op, dtype, args, kwargs)
            self.widened.add(entry)
            return result


def _in_process_with_gpu(work: Callable[[list[Any]], T], quick: bool) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_run_on_database, work, quick).result()


def _run_on_database(work: Callable[[list[Any]], T], quick: bool) -> T:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.default_generator.manual_seed(0)
    # The database lists dtypes such as bfloat16 only if it finds a GPU that has them.
    install(FakeGpuSpec("NVIDIA H100 80GB HBM3", count=1, capability=(9, 0)), GpuTimeline(SimpleNamespace(now=0.0)))
    functions = [info for info in operator_database() if "jiterator" not in info.name]  # these compile CUDA source
    return work([info for info in functions if not quick or info.name in _QUICK_FUNCTIONS])


def _samples(info: Any, device: str, dtype: torch.dtype, requires_grad: bool = False) -> Iterator[Any]:
    """Yield a few samples that have elements. Kernels return early for the others, before they look at the dtype."""
    samples = info.sample_inputs_func(info, device, dtype, requires_grad)  # `sample_inputs` inspects the stack
    filled = (sample for sample in samples if not isinstance(sample.input, torch.Tensor) or sample.input.numel())
    return itertools.islice(filled, _SAMPLES_PER_DTYPE)


def _run_samples(info: Any, device: str, dtype: torch.dtype, recorder: _OperatorRecorder | None = None) -> list[bool]:
    """Return whether each sample runs. If CUDA can differentiate the function, that is part of running."""
    has_backward = info.supports_autograd and dtype in info.supported_backward_dtypes("cuda")
    outcomes = []
    try:
        for sample in _samples(info, device, dtype, has_backward):
            try:
                with recorder or warnings.catch_warnings():
                    output = info(sample.input, *sample.args, **sample.kwargs)
                    output = output[0] if isinstance(output, tuple | list) and output else output
                    if has_backward and isinstance(output, torch.Tensor) and output.requires_grad:
                        output.backward(torch.ones_like(output))
                outcomes.append(True)
            except Exception:
                outcomes.append(False)
    except Exception:  # the samples themselves cannot be made in this dtype
        outcomes.append(False)
    return outcomes


def _derive(functions: list[Any]) -> dict[str, dict[str, list[str]]]:
    accepted = set()
    widened = set()
    traces_of_rejected = []
    for info, dtype in itertools.product(functions, _DTYPES):
        recorder = _OperatorRecorder()
        if dtype in info.supported_dtypes("cuda"):
            _run_samples(info, "cpu", dtype, recorder)
            accepted |= recorder.seen
            # Where the CPU claims a dtype too, a failure is one of the sample and may be CUDA's as well.
            if dtype not in info.supported_backward_dtypes("cpu") and dtype not in (torch.float32, torch.float64):
                is_cuda_only = dtype not in info.supported_dtypes("cpu")
                if is_cuda_only or dtype in info.supported_backward_dtypes("cuda"):
                    widened |= recorder.widened
        elif dtype in info.supported_dtypes("cpu"):
            _run_samples(info, "cpu", dtype, recorder)
            traces_of_rejected.append(recorder.seen)

    # An operator is to blame only if all the others in the trace also occur in functions that CUDA accepts.
    rejected = set()
    for trace in traces_of_rejected:
        suspects = trace - accepted
        if len(suspects) == 1:
            rejected |= suspects
    return {"rejected": _by_operator(rejected), "widened": _by_operator(widened)}


def _by_operator(entries: set[tuple[str, torch.dtype]]) -> dict[str, list[str]]:
    table = defaultdict(list)
    for name, dtype in sorted(entries, key=str):
        table[name].append(str(dtype).removeprefix("torch."))
    return dict(table)


def derive_table(quick: bool) -> Outputs:
    table = _in_process_with_gpu(_derive, quick)
    lines = [f"# Derived from the operator database of PyTorch {torch.__version__.partition('+')[0]}."]
    lines.append("# Regenerate it with `python -m benchmarks operator-dtypes-table`.")
    for section, operators in table.items():
        lines += ["", f"[{section}]"]
        lines += [f"{name} = {json.dumps(dtypes)}" for name, dtypes in operators.items()]
    yield Header("operators that reject a dtype of the CPU", "operators that the CPU computes in a wider dtype")
    yield len(table["rejected"]), len(table["widened"])
    yield File(f"geartrain/user_scripts/fake_cuda/{TABLE_FILE}", "\n".join(lines) + "\n")


def _compare_with_database(functions: list[Any]) -> list[tuple[str, str, str, bool]]:
    """Return (case, function, dtype, whether the simulated GPU agrees) wherever either device accepts the dtype."""
    results = []
    for info, dtype in itertools.product(functions, _DTYPES):
        on_cuda = dtype in info.supported_dtypes("cuda")
        on_cpu = dtype in info.supported_dtypes("cpu")
        if not (on_cuda or on_cpu):
            continue
        case = "both"
        if on_cuda != on_cpu:
            case = "only CUDA" if on_cuda else "only the CPU"
        outcomes = _run_samples(info, "cuda", dtype)
        if outcomes:
            results.append((case, info.full_name, str(dtype), all(outcomes) == on_cuda))
    return results


def agreement(quick: bool) -> Outputs:
    results = _in_process_with_gpu(_compare_with_database, quick)
    yield Header("accepted by", "pairs of function and dtype", "simulated GPU agrees", "most frequent exceptions")
    for case in ("both", "only CUDA", "only the CPU"):
        rows = [row for row in results if row[0] == case]
        misses = Counter(
            name.partition(".")[0] if name.startswith("fft") else name for _, name, _, ok in rows if not ok
        )
        yield case, len(rows), len(rows) - misses.total(), ", ".join(f"`{name}`" for name, _ in misses.most_common(4))
