"""Fine-tunes a model with the Trainer: trainer_job.py CONFIG_FOLDER TUNING BATCH SEQ_LEN."""

import sys

import peft
import torch
import transformers

from geartrain.simulator.models.tracing.lora import unadaptable_layers


def main(folder, tuning, batch, seq_len):
    config = transformers.AutoConfig.from_pretrained(folder)
    auto_class = transformers.AutoModelForCausalLM
    if config.is_encoder_decoder:
        auto_class = transformers.AutoModelForSeq2SeqLM
    is_classifier = config.model_type == "bert"
    if is_classifier:
        auto_class = transformers.AutoModelForSequenceClassification
    model = auto_class.from_config(config, dtype=torch.bfloat16 if tuning == "lora" else torch.float32)
    if tuning == "lora":
        lora = peft.LoraConfig(r=16, target_modules="all-linear", exclude_modules=unadaptable_layers(model))
        model = peft.get_peft_model(model, lora)
    tokens = torch.randint(1, 999, (8 * int(batch), int(seq_len)))
    rows = [{"input_ids": row, "labels": 0 if is_classifier else row} for row in tokens]
    arguments = transformers.TrainingArguments(
        folder, per_device_train_batch_size=int(batch), bf16=True, save_strategy="no", disable_tqdm=True
    )
    transformers.Trainer(model, arguments, train_dataset=rows).train()


if __name__ == "__main__":
    main(*sys.argv[1:])
