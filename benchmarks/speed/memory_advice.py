"""The CPU time that looking ahead and all advice, on memory and on time, add to a full-size simulation of Llama 3 8B.

The baseline stops after the timed steps, as with `steps=3`, asks for no advice, and does not record the operators that
the profile of kernels needs. It does record allocations, which the peak memory needs.
"""

from __future__ import annotations

import tempfile
from functools import partial
from pathlib import Path
from unittest import mock

from geartrain.user_scripts.ranks.operator_recorder import OperatorRecorder

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call

SCRIPT = """
import sys
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

batch_size, layers = map(int, sys.argv[1:])
torch.distributed.init_process_group("nccl")
torch.cuda.set_device(torch.distributed.get_node_local_rank())
config = LlamaConfig(
    vocab_size=128_256, intermediate_size=14_336, num_hidden_layers=layers, num_key_value_heads=8, use_cache=False
)
model = LlamaForCausalLM(config)
for module in (*model.model.layers, model):
    fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
optimizer = torch.optim.AdamW(model.parameters(), fused=True)

def batches(lengths):
    collate = lambda rows: torch.ones(len(rows), max(rows), dtype=torch.int64)
    return torch.utils.data.DataLoader(lengths, batch_size, collate_fn=collate)

for epoch in range(3):
    for tokens in batches([512 + index % 1000 for index in range(2000)] + [2048] * 8):
        model(tokens.cuda(), labels=tokens.cuda()).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        for tokens in batches([2048] * 100):
            model(tokens.cuda(), labels=tokens.cuda())
    torch.save(model.state_dict(), sys.argv[0] + ".pt")
"""
BATCHES = {"fits": 2, "too large for its longest batch": 8, "too large from the first step": 32}


def advice_cost(quick: bool) -> Outputs:
    yield Header("job", "verdict", "baseline (CPU s)", "simulation", "memory advice", "time advice", "ratio")
    layers = 2 if quick else 32
    runs = []
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / "train.py"
        script.write_text(SCRIPT)

        def simulate(batch: int, steps: int | None) -> None:
            run = gt.simulate(script, [batch, layers], gpu="h100", workers=8, shapes_only=True, steps=steps)
            runs.append(run)

        # The number of operators, and so the CPU time, does not depend on the batch size.
        with mock.patch.object(OperatorRecorder, "_is_recording", lambda _: False):  # the ranks fork from here
            baseline = time_call(lambda: simulate(BATCHES["fits"], 3)).cpu
        for name, batch in list(BATCHES.items())[: 1 if quick else None]:
            simulation = time_call(partial(simulate, batch, None)).cpu
            on_memory = time_call(lambda: runs[-1].memory_advice).cpu
            on_time = time_call(runs[-1].details).cpu
            assert runs[-1].memory is not None and runs[-1].diagnosis.modules
            seconds = (f"{value:.1f}" for value in (baseline, simulation, on_memory, on_time))
            yield name, runs[-1].memory.verdict, *seconds, f"{(simulation + on_memory + on_time) / baseline:.2f}"
