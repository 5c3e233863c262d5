"""Fine-tunes a language model with the settings that `geartrain plan` has written next to this file."""

import argparse
import json
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers

HERE = Path(__file__).parent
PEFT_TASKS = {"CausalLM": "CAUSAL_LM", "Seq2SeqLM": "SEQ_2_SEQ_LM", "SequenceClassification": "SEQ_CLS"}


def read_settings(name: str) -> Any:
    """Return the contents of a JSON file of the plan, or None if it has no such file."""
    return json.loads((HERE / name).read_text()) if (HERE / name).exists() else None


def load_model(job: dict[str, Any], name: str | None) -> Any:
    """Return the pretrained model `name`, or one with random weights, with the plan's quantization and adapters."""
    options = dict(job["load_options"])
    options["dtype"] = getattr(torch, options["dtype"])
    auto_class = getattr(transformers, f"AutoModelFor{job['head']}")
    quantized = {}
    if settings := read_settings("quantization_config.json"):
        quantized["quantization_config"] = transformers.BitsAndBytesConfig(**settings)
    elif name and job["config"]["model_type"] == "gpt_oss":  # its 4-bit kernels have no backward
        quantized["quantization_config"] = transformers.Mxfp4Config(dequantize=True)
    if name:
        model = auto_class.from_pretrained(name, **options, **quantized)
    else:
        config = transformers.AutoConfig.for_model(**{"decoder_start_token_id": 0, **job["config"]})
        model = auto_class.from_config(config, **options)
        if quantized:  # weights are quantized only as they are loaded
            options |= {"config": config, "state_dict": model.state_dict()}
            model = type(model).from_pretrained(None, **options, **quantized)
    if settings := read_settings("lora_config.json"):
        import peft

        from geartrain.simulator.models.tracing.lora import unadaptable_layers

        settings |= {"task_type": PEFT_TASKS[job["head"]], "exclude_modules": unadaptable_layers(model)}
        # prepare_model_for_kbit_training would need more memory than was planned.
        model = peft.get_peft_model(model, peft.LoraConfig(**settings))
        for parameter in model.parameters():
            if parameter.requires_grad:  # PEFT casts its adapters, but leaves modules_to_save in 16 bits
                parameter.data = parameter.data.float()
    model.config.get_text_config().use_cache = False  # with a cache, packed examples would see each other
    return model


def load_samples(job: dict[str, Any], data: str, tokenizer: Any) -> tuple[Any, Any]:
    """Return the examples of a causal language model, and their collator. The loss leaves out prompts and padding."""
    from geartrain.tasks.causal_lm.documents import load_documents
    from geartrain.tasks.causal_lm.packing import PackedSequences, pack

    documents, notes = load_documents(data, tokenizer, job["seq_len"])
    for note in notes:
        warnings.warn(note, stacklevel=1)
    if job["packing"]:  # positions restart with each example, from which Transformers derives a mask
        return PackedSequences(pack(documents, job["seq_len"])), transformers.default_data_collator
    if not job["data"] and 2 * sum(map(len, documents)) < len(documents) * job["seq_len"]:
        warnings.warn("the examples are much shorter than planned; plan with --data to pack them", stacklevel=1)

    def collate(batch: list[Any]) -> Any:
        # Padding comes last, so attention needs no mask.
        padded = PackedSequences([[document] for document in batch])
        return transformers.default_data_collator([padded[index] for index in range(len(padded))])

    return documents, collate


def load_pairs(job: dict[str, Any], data: str, tokenizer: Any) -> tuple[Any, Any]:
    """Return the examples of a classifier or an encoder-decoder, and their collator. Add any classes to `job`."""
    from geartrain.tasks.causal_lm.records import find_files, read_records

    source, target = ("prompt", "completion") if job["head"] == "Seq2SeqLM" else ("text", "label")
    records = [record for file in find_files(data) for record in read_records(file)]
    if not all(source in record and target in record for record in records):
        raise SystemExit(f"each record of {data} needs the fields {source!r} and {target!r}")
    encode = partial(tokenizer, truncation=True, max_length=job["seq_len"])
    if job["head"] == "Seq2SeqLM":
        samples = [encode(record[source], text_target=record[target]) for record in records]
        return samples, transformers.DataCollatorForSeq2Seq(tokenizer)
    ids = {str(label): index for index, label in enumerate(sorted({record[target] for record in records}))}
    job["load_options"] |= {"label2id": ids, "id2label": dict(enumerate(ids)), "ignore_mismatched_sizes": True}
    samples = [{**encode(record[source]), "labels": ids[str(record[target])]} for record in records]
    return samples, transformers.DataCollatorWithPadding(tokenizer)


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
    settings["remove_unused_columns"] = False  # that could drop the positions
    args = transformers.TrainingArguments(flags.output_dir, **settings)  # before the model, which ZeRO-3 shards

    if flags.dry_run:
        tokenizer = None
        tokens = torch.randint(100, (job["seq_len"],))
        batch = args.world_size * args.per_device_train_batch_size * args.gradient_accumulation_steps
        sample = {"input_ids": tokens, "labels": 0 if job["head"] == "SequenceClassification" else tokens}
        if job["packing"]:
            sample["position_ids"] = torch.arange(len(tokens)) % (len(tokens) // 2)
        samples = [sample] * batch * args.max_steps
        collator = transformers.default_data_collator
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(flags.model)
        load = load_samples if job["head"] == "CausalLM" else load_pairs
        samples, collator = load(job, flags.data, tokenizer)
    model = load_model(job, None if flags.dry_run else flags.model)
    trainer = transformers.Trainer(model, args, collator, samples, processing_class=tokenizer)
    trainer.train()
    if not flags.dry_run:
        if trainer.is_fsdp_enabled:  # otherwise only sharded checkpoints are written
            trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
        trainer.save_model()


if __name__ == "__main__":
    main()
