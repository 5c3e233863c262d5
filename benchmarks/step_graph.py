"""CPU time to predict one layout of Llama 3 405B on 16,384 H100, once the model is traced.

    python benchmarks/step_graph.py

The target is one second. The first layout is that of Grattafiori et al. 2024, arXiv 2407.21783, table 4, and runs with
empty caches. Exits with 1 if a layout misses the target.
"""

from __future__ import annotations

import gc
import time

from geartrain.analysis.predict.analytical import predict
from geartrain.analysis.predict.run_spec import RunSpec
from geartrain.models.workload_options import WorkloadOptions
from geartrain.models.zoo.llama import LlamaSize, llama_preset
from geartrain.perf.cluster import load_cluster
from geartrain.perf.workload.spec import Workload
from geartrain.strategies import parse

RANKS, BATCH, TARGET_SECONDS = 16_384, 2048, 1.0
SIZE = LlamaSize(
    hidden_size=16_384,
    num_layers=126,
    num_heads=128,
    intermediate_size=53_248,
    num_kv_heads=8,
    vocab_size=128_256,
    seq_len=8192,
)
LAYOUTS = ("parallel:dp_shard=128,tp=8,pp=16,sequence_parallel=true", "megatron:tp=8,pp=16", "fsdp:tp=8")


def trace() -> Workload:
    options = WorkloadOptions(dtype="bf16_mixed", model_options={"attention": "fused"})
    return llama_preset(SIZE, None, "arXiv 2407.21783, table 3").workload("llama3-405b", options)


def main() -> int:
    start, workload = time.process_time(), trace()
    tracing, slowest = time.process_time() - start, 0.0
    print(f"{'layout':56}{'CPU s':>7}{'of tracing':>12}")
    for text in LAYOUTS:
        spec = RunSpec(
            workload=workload, cluster=load_cluster("dgx-h100"), strategy=parse(text), ranks=RANKS, batch=BATCH
        )
        gc.collect()  # the garbage of tracing is not part of a prediction
        start = time.process_time()
        predict(spec)
        seconds = time.process_time() - start
        slowest = max(slowest, seconds)
        print(f"{text:56}{seconds:7.2f}{seconds / tracing:12.1%}")
    return int(slowest >= TARGET_SECONDS)


if __name__ == "__main__":
    raise SystemExit(main())
