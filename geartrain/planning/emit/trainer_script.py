"""Fine-tunes a language model with the settings that `geartrain plan` has written next to this file."""

import argparse
import json
import warnings
from pathlib import Path
from typing import Any

import torch
import transformers

HERE = Path(__file__).parent


def read_settings(name: str) -> Any:
    """Return the contents of a JSON file of the plan, or None if it has no such file."""
    return json.loads((HERE / name).read_text()) if (HERE / name).exists() else None


def load_model(job: dict[str, Any], name: str | None) -> Any:
    """Return the pretrained model `name`, or one with random weights, with the plan's quantization and adapters."""
    options = dict(job["load_options"])
    options["dtype"] = getattr(torch, options["dtype"])
    quantized = {}
    if settings := read_settings("quantization_config.json"):
        quantized["quantization_config"] = transformers.BitsAndBytesConfig(**settings)
    elif name and job["config"]["model_type"] == "gpt_oss":  # its 4-bit kernels have no backward
        quantized["quantization_config"] = transformers.Mxfp4Config(dequantize=True)
    if name:
        model = transformers.AutoModelForCausalLM.from_pretrained(name, **options, **quantized)
    else:
        config = transformers.AutoConfig.for_model(**job["config"])
        model = transformers.AutoModelForCausalLM.from_config(config, **options)
        if quantized:  # weights are quantized only as they are loaded
            options |= {"config": config, "state_dict": model.state_dict()}
            model = type(model).from_pretrained(None, **options, **quantized)
    if settings := read_settings("lora_config.json"):
        import peft

        # prepare_model_for_kbit_training would need more memory than was planned.
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **settings))
    return model


def load_samples(data: str, tokenizer: Any, seq_len: int) -> Any:
    """Return the examples, packed as the plan has counted them. The loss leaves out prompts and padding."""
    from geartrain.models.tasks.causal_lm.documents import load_documents
    from geartrain.models.tasks.causal_lm.packing import PackedSequences, pack

    documents, notes = load_documents(data, tokenizer, seq_len)
    for note in notes:
        warnings.warn(note, stacklevel=1)
    samples = PackedSequences(pack(documents, seq_len))
    # An example sees the earlier ones of its sequence. Remove this line to mask them, which makes attention slower.
    samples.has_shared_sequences = False
    return samples


def main() -> None:
    """Train, and save the model or its adapters."""
    job = read_settings("job.json")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=job["model"], help="a name on the Hub, or a folder")
    parser.add_argument("--data", default=job["data"], help="a text, JSONL or Parquet file, or a pattern")
    parser.add_argument("--output-dir", default=str(HERE / "trained"))
    parser.add_argument("--dry-run", action="store_true", help="three steps on random weights and tokens, not saved")
    flags = parser.parse_args()
    if not (flags.dry_run or (flags.model and flags.data)):
        parser.error(f"give {'--data' if flags.model else '--model'}, or --dry-run")
    if not flags.dry_run and any(Path(flags.output_dir).glob("*")):
        parser.error(f"{flags.output_dir} holds an earlier run; give another --output-dir")

    learning_rate = 2e-4 if read_settings("lora_config.json") else 2e-5
    settings = {"learning_rate": learning_rate, "num_train_epochs": 1, **read_settings("training_args.json")}
    if "deepspeed" in settings:
        settings["deepspeed"] = str(HERE / settings["deepspeed"])
    if flags.dry_run:
        settings |= {"max_steps": 3, "save_strategy": "no"}
    args = transformers.TrainingArguments(flags.output_dir, **settings)  # before the model, which ZeRO-3 shards

    if flags.dry_run:
        tokenizer = None
        tokens = torch.randint(100, (job["seq_len"],))
        batch = args.world_size * args.per_device_train_batch_size * args.gradient_accumulation_steps
        samples = [{"input_ids": tokens, "labels": tokens}] * batch * args.max_steps
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(flags.model)
        samples = load_samples(flags.data, tokenizer, job["seq_len"])
    model = load_model(job, None if flags.dry_run else flags.model)
    trainer = transformers.Trainer(model, args, transformers.default_data_collator, samples, processing_class=tokenizer)
    trainer.train()
    if not flags.dry_run:
        if trainer.is_fsdp_enabled:  # otherwise only sharded checkpoints are written
            trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
        trainer.save_model()


if __name__ == "__main__":
    main()
