"""Holds `causal-lm` against TRL's `SFTTrainer`, on a pretrained chat model."""

import json

import pytest

import geartrain as gt
from geartrain.tasks.registry import get_task
from tests.tasks.chats import CHAT_MODEL, capital_chats

pytestmark = [pytest.mark.newest_torch, pytest.mark.filterwarnings("ignore")]  # TRL warns of its own defaults

SEQ_LEN = 96
STEPS = 3


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_labels_and_losses_equal_those_of_trl(tmp_path):
    import datasets
    import transformers
    import trl
    from trl.chat_template_utils import get_training_chat_template

    records = capital_chats(5)
    data = tmp_path / "chats.jsonl"
    data.write_text("".join(json.dumps(record) + "\n" for record in records))
    options = f"seq_len={SEQ_LEN},lora_rank=4,lr=1e-3,warmup_steps=1,decay_steps={STEPS}"
    task = get_task(f"causal-lm:model={CHAT_MODEL},data={data},eval_data={data},{options}")
    (ours,) = task.eval_batches()
    num_sequences = ours.num_samples
    assert num_sequences < len(records)

    # We get the model's own template. TRL needs one that marks the assistant's turns.
    tokenizer = transformers.AutoTokenizer.from_pretrained(CHAT_MODEL)
    tokenizer.chat_template = get_training_chat_template(tokenizer)
    config = trl.SFTConfig(
        output_dir=str(tmp_path / "trl"),
        assistant_only_loss=True,
        packing=True,
        max_length=SEQ_LEN,
        per_device_train_batch_size=num_sequences,  # all of them, so that the order does not matter
        max_steps=STEPS,
        learning_rate=1e-3,
        warmup_steps=1,
        weight_decay=0.01,
        bf16=False,
        gradient_checkpointing=False,
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    dataset = datasets.Dataset.from_list(records)
    trainer = trl.SFTTrainer(task.build_model(0), config, train_dataset=dataset, processing_class=tokenizer)

    assert len(trainer.train_dataset) == num_sequences
    for row, theirs in enumerate(trainer.train_dataset):
        length = len(theirs["input_ids"])
        assert ours.data["input_ids"][row, :length].tolist() == theirs["input_ids"]
        assert ours.data["labels"][row, :length].tolist() == theirs["labels"]
        assert (ours.data["labels"][row, length:] == -100).all()

    trainer.train()
    expected = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    simulated = {"engine": "simulated", "cluster": "ethernet-10g"}
    result = gt.train(task, workers=2, batch=num_sequences, steps=STEPS, evaluate=False, **simulated)
    assert list(result.quality.losses.values()) == pytest.approx(expected, rel=1e-4)
    assert expected[-1] < 0.95 * expected[0]
