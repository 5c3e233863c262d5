"""The `geartrain predict` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

import geartrain
from geartrain.cli.command import Command, CommandSpec
from geartrain.cli.flags import (
    BatchSplitFlag,
    ComputeModelFlag,
    DetailsFlag,
    JsonFlag,
    OverwriteFlag,
    drop_unset,
    reject_flags,
)
from geartrain.cli.output import print_notes, print_result, print_warnings_plainly, try_write
from geartrain.cli.startup import import_at_startup
from geartrain.cli.world_sizes import parse_worker_counts
from geartrain.common.errors import ConfigurationError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain predict llama3-8b --gpu 8xh100 --batch 64 --strategies auto\n\n"
    "geartrain predict Qwen/Qwen3-8B --lora --seq-len 2048 --gpu 1x4090 --micro-batch 1\n\n"
    "geartrain predict bert-large --cluster ethernet-10g --workers 2,8,16 --plot scaling.pdf\n\n"
    "geartrain predict vgg16 --cluster ethernet-10g --workers 16 --strategies ddp,dear "
    "--bandwidth 1Gbit/s,10Gbit/s,100Gbit/s\n\n"
    "geartrain predict --task digits --workers 2,4 --simulate"
)

_MODEL_HELP = "A Hugging Face name or folder, a preset (geartrain list workloads), timm:NAME or FILE.py:FUNCTION."


def _option(metavar: str | None, text: str, *spellings: str) -> Any:
    return typer.Option(*spellings, metavar=metavar, help=text, show_default=False)


def predict(
    context: typer.Context,
    model: Annotated[list[str] | None, typer.Argument(metavar="MODEL", help=_MODEL_HELP, show_default=False)] = None,
    workload: Annotated[str | None, _option("NAME", "MODEL as a flag, as in compare.")] = None,
    task: Annotated[str | None, _option("NAME", "The model of a task (geartrain list tasks, or FILE.py:NAME).")] = None,
    strategies: Annotated[
        str | None,
        _option(
            "LIST",
            "Strategies, or DeepSpeed or Accelerate config files, comma-separated. auto finds the fastest layout that "
            "fits. (default: ddp; one worker alone: single)",
        ),
    ] = None,
    lora: Annotated[bool | None, _option(None, "Train LoRA adapters on all linear layers.", "--lora")] = None,
    qlora: Annotated[bool | None, _option(None, "The same on 4-bit weights.", "--qlora")] = None,
    lora_rank: Annotated[int | None, _option("N", "Rank of the adapters. (default: 16)")] = None,
    seq_len: Annotated[int | None, _option("N", "Tokens per sequence. (default: the model's)")] = None,
    image_size: Annotated[
        int | None, _option("N", "Height and width, for timm and Hugging Face models. (default: the model's)")
    ] = None,
    dtype: Annotated[
        str | None, _option("NAME", "bf16_mixed (with fp32 weights), bf16, fp16_mixed, fp32, fp8 or another format.")
    ] = None,
    optimizer: Annotated[str | None, _option("NAME", "adamw, adamw8bit, sgd or momentum.")] = None,
    micro_batch: Annotated[int | None, _option("N", "The Trainer's per_device_train_batch_size.")] = None,
    gradient_checkpointing: Annotated[bool | None, _option(None, "Recompute activations in backward.")] = None,
    fused_loss: Annotated[bool | None, _option(None, "Never hold all logits, as with use_liger_kernel.")] = None,
    framework: Annotated[
        str | None,
        _option(
            "NAME",
            "transformers, deepspeed, torchtitan:compile=true, megatron, another profile or FILE.toml. "
            "(default: transformers for adapters and Hugging Face models, if its Trainer can run the strategies; "
            "else eager, as geartrain trains; for auto, eager if anything fits)",
        ),
    ] = None,
    gpu: Annotated[str | None, _option("LIST", "GPUs in typical servers, like 1x4090, 8xh100 or a100,h100.")] = None,
    cluster: Annotated[
        str | None, _option("NAME|FILE", "Instead of --gpu: a preset (geartrain list clusters) or a file.")
    ] = None,
    workers: Annotated[str | None, _option("LIST", "Numbers of GPUs or workers, like 2,4,8.")] = None,
    bandwidth: Annotated[
        str | None,
        _option("LIST", "Bandwidths between nodes, instead of the cluster's, like 1Gbit/s,10Gbit/s."),
    ] = None,
    batch: Annotated[int | None, _option("N", "Global batch size, over all workers; the same in all runs.")] = None,
    batch_per_worker: Annotated[
        int | None, _option("N", "Batch size per worker. (default: 32, or fewer for long sequences)")
    ] = None,
    batch_split: BatchSplitFlag = None,
    steps: Annotated[int | None, _option("N", "Length of the run, for auto.")] = None,
    compute: ComputeModelFlag = None,
    measured_step_time: Annotated[
        str | None, _option("TIME", "Your measurement of the first run, like 1.2s. All times are scaled to it.")
    ] = None,
    simulate: Annotated[
        bool, _option(None, "Simulate a few steps instead of using analytical models.", "--simulate")
    ] = False,
    plot: Annotated[
        Path | None,
        _option("FILE", "Draw the throughput against the bandwidths, or else the workers: .pdf, .svg or .png."),
    ] = None,
    overwrite: OverwriteFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Predict step time and memory, what limits the step, and which upgrade helps most.

    With --strategies auto, find the fastest layout that fits the given GPUs.

    Exit code 1 if a run cannot be predicted or does not fit into memory, 2 if the request is invalid.
    """
    options = drop_unset(
        workload=_single_model(model, workload),
        task=task,
        strategies=strategies,
        lora=lora,
        qlora=qlora,
        lora_rank=lora_rank,
        seq_len=seq_len,
        image_size=image_size,
        dtype=dtype,
        optimizer=optimizer,
        micro_batch=micro_batch,
        gradient_checkpointing=gradient_checkpointing,
        fused_loss=fused_loss,
        framework=framework,
        gpu=gpu,
        cluster=cluster,
        workers=None if workers is None else parse_worker_counts(workers),
        bandwidth=bandwidth,
        batch=batch,
        batch_per_worker=batch_per_worker,
        batch_split=batch_split,
        steps=steps,
        compute=compute,
        measured_step_time=measured_step_time,
    )
    if plot is None:
        reject_flags(context, ["overwrite"], "a file is written only with --plot")
    else:
        from geartrain.reports.figure import check_figure_path  # slow to import

        check_figure_path(plot, overwrite)

    import_at_startup("geartrain.simulator.runs.predict")
    with print_warnings_plainly():
        predictions = geartrain.predict(**options, simulate=simulate, progress=simulate)
    if measured_step_time is not None and predictions:
        print_notes(f"to reuse this scale, give --framework {predictions[0].spec.framework}")
    print_result(predictions, as_json, details)
    if not as_json:
        notes: list[str] = []
        for prediction in predictions:
            notes.extend(prediction.spec.compute_model.report())
        print_notes(*dict.fromkeys(notes))

    is_written = True
    if plot is not None:
        figure = predictions.plot()
        is_written = try_write(lambda: print_notes(f"figure: {figure.save(plot, overwrite=True)}"))
    if not is_written or predictions.failed or not all(prediction.fits for prediction in predictions):
        raise typer.Exit(1)


def _single_model(arguments: list[str] | None, workload: str | None) -> str | None:
    """Return the model that was given as an argument or as a flag."""
    models = list(arguments or ())
    for word in models:
        if "=" in word and word.partition("=")[0].isidentifier():
            raise ConfigurationError("{} is not a model; an option follows its name, as in MODEL:{}", word, word)
    if workload is not None:
        models.append(workload)
    if len(models) > 1:
        raise ConfigurationError("predict takes one model, not {}; run it once for each", " and ".join(models))
    return models[0] if models else None


class _PredictCommand(Command):
    """Explains why there are no flags for DPO and similar methods."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for flag in ("--dpo", "--grpo", "--ppo", "--kto", "--orpo"):
            if flag in args:
                from geartrain.simulator.runs.predict_options import custom_task_advice  # slow to import

                raise ConfigurationError(
                    "{} is not modeled: built-in workloads use supervised training\n  {}", flag, custom_task_advice()
                )
        return super().parse_args(ctx, args)


COMMAND = CommandSpec(
    predict,
    heading="Estimate a job",
    summary="Estimate step time and memory, and find a layout that fits.",
    position=20,
    epilog=HELP_EPILOG,
    command_class=_PredictCommand,
)
