"""A LoRA job whose base model exceeds every machine's memory limit, which the kernel enforces."""

import resource

import pytest
import torch
from safetensors.torch import load_file

import geartrain as gt
from geartrain.common.os_features import IS_LINUX
from geartrain.reports.loader import read_run
from tests.pool import machines as machines_module
from tests.pool.machines import Machines
from tests.tasks.test_causal_lm import random_chats, save_chat_model, write_jsonl

pytestmark = [pytest.mark.slow, pytest.mark.multi, pytest.mark.timeout(1800)]


@pytest.mark.skipif(not IS_LINUX, reason="only there does the limit cover mappings")
def test_three_machines_train_what_one_large_process_does(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 54, "num_attention_heads": 8}
    base = save_chat_model(tmp_path / "base", transformers.LlamaConfig(max_position_embeddings=16, **sizes))
    chats = write_jsonl(tmp_path / "chats.jsonl", [{"messages": messages} for messages in random_chats(16)])
    task = f"causal-lm:model={base},data={chats},lora_rank=4"

    limit = int(sum(path.stat().st_size for path in base.glob("*.safetensors")) / 1.5)
    set_limit = f"import resource; resource.setrlimit({resource.RLIMIT_DATA}, ({limit}, {limit}))"
    monkeypatch.setattr(machines_module, "PROGRAM", set_limit + machines_module.PROGRAM)
    with Machines(tmp_path) as machines:
        machines.add("main", "a", "--address", "127.0.0.1:0")
        machines.add("main", "b")
        run = machines.start("main", "train", "--pool", f"--task={task}", "--batch=3", "--steps=2", "--out=run")
        assert run.process.wait(1200) == 0
    assert "each machine holds some of the layers" in run.output

    gt.train(task, strategy="single", batch=3, steps=2, evaluate=False, out=tmp_path / "alone")
    assert_same_training(tmp_path / "main" / "run", tmp_path / "alone")


def assert_same_training(split, alone):
    assert read_run(split).quality.losses == pytest.approx(read_run(alone).quality.losses, rel=1e-6)
    # These weights start at zero. They are compared as a whole, since Adam magnifies the rounding of a tiny gradient.
    updates = []
    for run in (split, alone):
        adapters = load_file(run / "model" / "adapter_model.safetensors")
        updates.append(torch.cat([adapters[name].flatten() for name in sorted(adapters) if "lora_B" in name]))
    assert (updates[0] - updates[1]).norm() < 1e-3 * updates[1].norm()
