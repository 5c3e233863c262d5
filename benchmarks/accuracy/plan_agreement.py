"""Predictions against simulations of the same job under the Trainer, for one model of each architecture.

Large models are cut to a few layers, with all kinds of layers among them. The GPU has room for every job.
"""

import json
import tempfile
from pathlib import Path

import geartrain as gt
from benchmarks.common.results import Header
from geartrain.common.errors import GeartrainError
from geartrain.planning.predict.what_if import with_cluster_value
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS

SCRIPT = Path(__file__).with_name("trainer_job.py")
TOKENS_PER_STEP = 8192
MEMORY_TOLERANCE = 0.05
TIME_TOLERANCE = 0.1
FOUR_LAYERS = {"num_hidden_layers": 4}
CHANGES_BY_PRESET = {
    "gpt2": {},
    "bert-large-512": FOUR_LAYERS,
    "t5-3b": {"num_layers": 2, "decoder_start_token_id": 0},
    "llama3-8b": FOUR_LAYERS,
    "llama4-scout": FOUR_LAYERS,
    "qwen3-8b": FOUR_LAYERS,
    "qwen3-30b-a3b": FOUR_LAYERS,
    "qwen3-next-80b-a3b": FOUR_LAYERS,
    "mixtral-8x7b": FOUR_LAYERS,
    "gemma-7b": FOUR_LAYERS,
    "gemma2-9b": FOUR_LAYERS,
    "gemma3-12b": {"num_hidden_layers": 6},
    "deepseek-v2": FOUR_LAYERS,
    "deepseek-v3": FOUR_LAYERS,
    "deepseek-v4-flash": FOUR_LAYERS,
    "gpt-oss-20b": FOUR_LAYERS,
    "nemotron4-340b": FOUR_LAYERS,
    "nemotron-3-nano": {**FOUR_LAYERS, "hybrid_override_pattern": "M*EM"},
}


def predicted_over_simulated(preset, tuning):
    """Return the ratios of the peak allocated memory and of the step time."""
    config = {**NAMED_CONFIGS[preset].config, **CHANGES_BY_PRESET[preset]}
    seq_len = min(2048, config.get("n_positions") or config.get("max_position_embeddings", 2048))
    batch = TOKENS_PER_STEP // seq_len
    cluster = with_cluster_value(typical_cluster("a100-sxm4-80gb", 1), "device.memory", 2**40)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config))
        workload = f"hf:{folder}:tuning={tuning},seq_len={seq_len}"
        predicted = gt.Run(
            workload=workload, cluster=cluster, workers=1, batch=batch, framework="transformers"
        ).predict()
        simulated = gt.simulate(
            SCRIPT,
            args=[folder, tuning, batch, seq_len],
            cluster=cluster,
            workers=1,
            shapes_only=True,
            repeatable=True,
            steps=3,
        ).as_json()
    return predicted.memory[0].total / simulated["memory"]["allocated"], predicted.step_time / simulated["step_time"]


def measure(quick):
    yield Header("model", "tuning", "memory, predicted / simulated", "time, predicted / simulated", "agrees")
    for preset in ["bert-large-512"] if quick else CHANGES_BY_PRESET:
        for tuning in ["full"] if quick else ["full", "lora"]:
            try:
                memory, time = predicted_over_simulated(preset, tuning)
            except GeartrainError as error:
                yield preset, tuning, "-", "-", f"fails: {type(error).__name__}"
                continue
            agrees = abs(memory - 1) <= MEMORY_TOLERANCE and abs(time - 1) <= TIME_TOLERANCE
            yield preset, tuning, f"{memory:.3f}", f"{time:.3f}", "yes" if agrees else "no"
