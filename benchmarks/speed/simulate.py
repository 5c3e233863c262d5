"""The CPU time of the README's full-size simulation, against three plain steps of its model on the meta device.

Both run in new interpreters, so imports count. The simulation also runs torchrun and FSDP, and gives its advice.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call

EXAMPLE = Path(__file__).parents[2] / "examples" / "llama_fsdp.py"
META_LOOP = """
import torch
from transformers import LlamaConfig, LlamaForCausalLM

config = LlamaConfig(
    vocab_size=128_256, intermediate_size=14_336, num_key_value_heads=8, use_cache=False, attn_implementation="eager"
)
with torch.device("meta"):
    model = LlamaForCausalLM(config)
optimizer = torch.optim.AdamW(model.parameters())
mask = torch.zeros(2, 1, 2048, 2048, device="meta")  # without one, the model reads the values of the positions
for _ in range(3):
    tokens = torch.randint(config.vocab_size, (2, 2048), device="meta")
    model(tokens, attention_mask=mask, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
print("3 steps")
"""


def _cpu_seconds(command: list[str], source: str, quick: bool) -> float:
    if quick:
        source = source.replace("use_cache=False", "use_cache=False, num_hidden_layers=1")

    def run() -> None:
        done = subprocess.run([sys.executable, *command, "train.py"], cwd=folder, capture_output=True, text=True)
        assert "3 steps" in done.stdout, done.stderr

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(source)
        return min(time_call(run).cpu for _ in range(1 if quick else 2))


def against_meta_device(quick: bool) -> Outputs:
    yield Header("meta device (CPU s)", "simulate (CPU s)", "ratio")
    simulate = ["-m", "geartrain", "simulate", "--gpu", "h100", "--shapes-only", "--repeatable", "--"]
    torchrun = [str(Path(sys.executable).with_name("torchrun")), "--nproc-per-node", "8"]
    baseline = _cpu_seconds([], META_LOOP, quick)
    simulation = _cpu_seconds([*simulate, *torchrun], EXAMPLE.read_text(), quick)
    yield f"{baseline:.1f}", f"{simulation:.1f}", f"{simulation / baseline:.2f}"
