"""Trains with the Hugging Face Trainer. Arguments and output match lightning_trainer.py."""

import json
import sys
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from geartrain.integrations.transformers import GeartrainTrainer

CONFIG = {"vocab_size": 64, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2, "bos_token_id": 0}


def fit(strategy, folder, *, steps=8, accumulate=1, checkpoint=None, bf16=0):
    set_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.arange(4 * 60 * 16).view(-1, 16).remainder(7)[:60]]
    args = TrainingArguments(
        output_dir=str(folder),
        use_cpu=not torch.cuda.is_available(),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=accumulate,
        max_steps=steps,
        learning_rate=0.01,
        lr_scheduler_type="constant",
        bf16=bool(bf16),
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        logging_steps=1,
        report_to=[],
        disable_tqdm=True,
    )
    kind = Trainer if strategy == "torch-ddp" else GeartrainTrainer
    more = {} if strategy == "torch-ddp" else {"strategy": strategy}
    model = GPT2LMHeadModel(GPT2Config(eos_token_id=0, **CONFIG))
    trainer = kind(model=model, args=args, train_dataset=rows[:50], eval_dataset=rows[50:], **more)
    trainer.train(resume_from_checkpoint=checkpoint)
    return trainer


def main():
    folder = Path(sys.argv[1])
    for number, case in enumerate(sys.argv[2:]):
        strategy, *rest = case.split()
        options = {name: int(value) for name, value in (word.split("=") for word in rest)}
        here, checkpoint = folder / str(number), None
        if options.pop("resume", False):
            fit(strategy, here, steps=4, **options)
            checkpoint = str(here / "checkpoint-4")
        trainer = fit(strategy, here, checkpoint=checkpoint, **options)
        log = trainer.state.log_history
        losses = [entry[name] for entry in log for name in ("loss", "eval_loss") if name in entry]
        weights = [parameter.double().sum().item() for parameter in trainer.model.parameters()]
        report = {"case": case, "rank": trainer.args.process_index, "losses": losses, "weights": weights}
        sys.stdout.write(json.dumps(report) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
