"""The fraction of a DLRM step that is host overhead, according to `geartrain predict`.

Source of the figures: the code of Lin and others, 2024, arXiv 2404.12674.
"""

from __future__ import annotations

from dataclasses import replace

from geartrain.models.workloads import get_workload
from geartrain.perf.cluster import load_cluster
from geartrain.perf.graph.framework_profiles import with_framework_options
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.run_spec import RunSpec
from geartrain.strategies.data_parallel.single import Single


def kernel_sum_relative_error(*, model: str, samples: int) -> float:
    """Return the relative error of estimating a step on one V100 as the sum of its kernels, without host overhead.

    Args:
        model: Name of a DLRM workload, which is trained with plain SGD.
        samples: Batch size.
    """
    workload = get_workload(f"{model}:optimizer=sgd")
    spec = RunSpec(workload=workload, cluster=load_cluster("dgx-v100"), strategy=Single(), ranks=1, batch=samples)
    without_host = replace(spec, framework=with_framework_options("eager", host_time=0.0))
    return predict(without_host).step_time / predict(spec).step_time - 1
