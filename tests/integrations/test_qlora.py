"""QLoRA with the real bitsandbytes and PEFT, under the `Trainer`, with a node that joins late."""

import importlib
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from tests.auto.jobs import take_last_row
from tests.script_nodes import run_nodes

pytestmark = [pytest.mark.newest_torch, pytest.mark.multi, pytest.mark.timeout(400)]

WIDTH = 64  # an 8-bit optimizer keeps 32 bits for a tensor with fewer than 64 * 64 values
TOKENS = torch.randint(32, (96, 8), generator=torch.Generator().manual_seed(0))


def build_model(folder):
    sys.path.insert(0, str(Path(sys.prefix, "optional")))  # see the Makefile
    sys.modules["kernels"] = None  # bitsandbytes would download a kernel with it
    bitsandbytes = importlib.import_module("bitsandbytes")
    del sys.modules["kernels"]
    import peft
    import transformers

    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=WIDTH, intermediate_size=WIDTH, num_hidden_layers=1, num_attention_heads=2
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    quantization = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    base = transformers.LlamaForCausalLM.from_pretrained(folder, quantization_config=quantization, device_map="cpu")
    assert isinstance(base.model.layers[0].mlp.up_proj, bitsandbytes.nn.Linear4bit)
    lora = peft.LoraConfig(r=WIDTH, lora_alpha=WIDTH, target_modules=["v_proj", "up_proj"], task_type="CAUSAL_LM")
    return peft.get_peft_model(peft.prepare_model_for_kbit_training(base), lora)


def fine_tune(node, optimizer):
    """Return the changes of the adapters, and the strategies that the job has used."""
    model = build_model("base")
    import transformers

    from geartrain.integrations.unchanged.transformers import create_trainer, run_trainer

    def adapters():
        return torch.cat([each.detach().flatten() for each in model.parameters() if each.requires_grad])

    def record(module, args):
        node.on_batch(mock.Mock(step=trainer.state.global_step), args[0][:, 0])
        hooks.append(trainer._loop.job.step_hooks)

    args = transformers.TrainingArguments(
        "output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        save_strategy="no",
        optim=optimizer,
        learning_rate=1e-3,
        num_train_epochs=1,
        gradient_checkpointing=True,
    )
    arguments = {"model": model, "args": args, "train_dataset": [{"input_ids": row, "labels": row} for row in TOKENS]}
    start = adapters()
    hooks = []
    trainer = object.__new__(transformers.Trainer)
    train = transformers.Trainer.train
    if node is None:
        trainer.__init__(**arguments)
        trainer.train()
    else:
        model.get_input_embeddings().register_forward_pre_hook(record)
        create_trainer(transformers.Trainer.__init__, trainer, **arguments)
        with mock.patch.object(transformers.Trainer, "train", lambda *args: run_trainer(train, *args)):
            trainer.train()
    assert any(state["state1"].dtype == torch.uint8 for state in trainer.optimizer.state.values())
    return adapters() - start, [change.strategy for each in hooks[-1:] for change in getattr(each, "changes", ())]


@pytest.mark.parametrize(
    ("strategy", "optimizer", "tolerance"),
    [("ddp", "paged_adamw_8bit", 0.001), pytest.param("auto", "adamw_bnb_8bit", 0.1, marks=pytest.mark.slow)],
)
def test_a_late_node_helps(strategy, optimizer, tolerance, job_server, tmp_path):
    """`auto` is made to send four bits and to look ahead, and so trains only a similar model."""

    def script(node):
        os.environ["GEARTRAIN_STRATEGY"] = strategy
        take_last_row(setattr)
        result = fine_tune(node, optimizer)
        del os.environ["GEARTRAIN_JOIN"]
        return *result, fine_tune(None, optimizer)[0] if node.index == 0 else None

    main, other = run_nodes(script, job_server, tmp_path, join_step=2)
    change, strategies, plain = main.result
    assert other.rows and torch.equal(change, other.result[0])
    assert any("delay=1" in each for each in strategies) == (strategy == "auto")
    assert (change - plain).norm() < tolerance * plain.norm()
