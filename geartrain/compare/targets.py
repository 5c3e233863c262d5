"""Tries a comparison's targets on the untrained model, and its learning-rate schedule, before anything trains."""

from __future__ import annotations

from contextlib import suppress
from warnings import catch_warnings

from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError, RunError, TaskError
from geartrain.common.metric_names import is_lower_better, loss_name
from geartrain.common.options import Option
from geartrain.core.task.definition import (
    Task,
    num_eval_samples,
    plateau_mode,
    sample_eval_batches,
    with_eval_batch_size,
)
from geartrain.core.task.evaluation import batch_dependence, evaluate_metrics, isolated_evaluation, with_loss
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.simulator.capture.op_cost import ZERO_COST, ExecutedOp, OpRecorder
from geartrain.trainer.run.options import RunOptions

MAX_TENSOR_BYTES = 256 * 2**20
"""Size of the largest tensor that an evaluation of all held-out data in one batch may need. A heuristic."""


def prepare_targets(task: Task, options: RunOptions) -> tuple[Task, list[str]]:
    """Return the task to train, and warnings about how its targets are judged.

    The mean F1 or RMSE of batches is not that of the data. For such a target metric, the returned task evaluates in
    one batch if that is small enough.

    Raises:
        ConfigurationError: If the task lacks the metric, or if its untrained model already meets the targets.
    """
    model = task.build_model(options.seed)
    num_samples = num_eval_samples(task)
    if num_samples and _needs_one_batch(task, model, options):
        with suppress(Exception):  # user code may reject other batch sizes, which leaves the warning
            if _fits_in_one_batch(task, model, num_samples):
                task = with_eval_batch_size(task, num_samples)
    _check_targets(task, model, options)
    return task, _batch_mean_warnings(task, model, options)


def end_of_schedule(task: Task, steps: int, most_steps: int) -> int | None:
    """Return the step after which a run that was given `steps` cannot learn, or None if it can until `most_steps`.

    A task need not know the end of its schedule, as with a `LambdaLR`, so the scheduler is also tried out.
    """
    declared = task.schedule_steps()
    if declared is not None and declared >= steps:
        return declared
    optimizer = task.build_optimizer(task.build_model(0))
    scheduler = task.build_scheduler(optimizer)
    if scheduler is None or plateau_mode(task) is not None:
        return None
    last_step = 0  # with a positive learning rate. Two more are tried, because a cosine touches 0 and rises again.
    # A scheduler warns that the optimizer has not stepped, and may refuse to go beyond its end.
    with catch_warnings(action="ignore"), suppress(Exception):
        for step in range(1, most_steps + 3):
            if any(group["lr"] > 0 for group in optimizer.param_groups):
                last_step = step
            scheduler.step()
    return last_step if 0 < last_step <= most_steps else None


def _needs_one_batch(task: Task, model: nn.Module, options: RunOptions) -> bool:
    """Return whether the target metric may depend on the batches, and no target loss does.

    A contrastive or a summed loss grows with the batch, so a larger one would change what its target means.
    """
    if options.target_metric is None:
        return False
    try:
        dependence = batch_dependence(task, model)
    except Exception:  # an area under the ROC curve, for example, needs both classes in a batch
        return options.target_loss is None
    name = next(iter(dependence), "loss")
    if name == "loss" or dependence[name] is False:
        return False
    return options.target_loss is None or dependence.get("loss") is False


def _fits_in_one_batch(task: Task, model: nn.Module, num_samples: int) -> bool:
    # The entry grows gradually, because a metric over all pairs of samples needs more than proportional memory.
    batch_size = next(task.eval_batches()).num_samples
    while _largest_tensor_bytes(task, model, batch_size) * num_samples / batch_size <= MAX_TENSOR_BYTES:
        if batch_size == num_samples:
            return True
        batch_size = min(2 * batch_size, num_samples)
    return False


def _largest_tensor_bytes(task: Task, model: nn.Module, batch_size: int) -> int:
    """Return the size of the largest tensor that loading and evaluating a batch creates."""
    sizes = [0]

    def record_sizes(op: ExecutedOp) -> None:
        if op.cost is ZERO_COST:  # a view, such as a transposed weight
            return
        outputs = op.output if isinstance(op.output, tuple | list) else [op.output]
        sizes.extend(output.nbytes for output in outputs if isinstance(output, Tensor))

    with isolated_evaluation(model):
        (batch,) = sample_eval_batches(task, batch_size, batch_size)
        sizes.extend(tensor.nbytes for tensor in batch.tensors())
        try:
            with OpRecorder(record_sizes):
                task.evaluate_batch(model, batch.to(next(model.parameters()).device))
        except ValueError:  # a part of the data may lack a class that the metric needs
            if batch_size == num_eval_samples(task):
                raise
    return max(sizes)


def _batch_mean_warnings(task: Task, model: nn.Module, options: RunOptions) -> list[str]:
    """Return a warning for each target whose mean over batches may not be its value on all the held-out data."""
    try:
        depends_on_batches = batch_dependence(task, model)
        if options.target_loss is not None and depends_on_batches.get("loss", False) is None:
            _randomize_zero_parameters(model)
            depends_on_batches["loss"] = batch_dependence(task, model)["loss"]
    except Exception as error:  # evaluation itself never needs such small batches
        return [
            "The target is judged by a mean over batches. Whether that is its value on all of eval_data was not "
            f"checked, because an entry on few samples raised {type(error).__name__}."
        ]
    warnings = []
    for index, (name, depends) in enumerate(depends_on_batches.items()):
        is_target_metric = index == 0 and options.target_metric is not None
        is_target_loss = name == "loss" and options.target_loss is not None
        if depends and (is_target_metric or is_target_loss):
            warnings.append(
                f"The target is judged by the mean {name} of batches, which is not the {name} of all of eval_data. "
                "Return (mean, count), or set the task's eval_batch_size to the size of eval_data."
            )
        elif depends is None and is_target_metric and name not in ("accuracy", "loss"):
            warnings.append(
                f"The target is judged by the mean {name} of batches. Whether that is its value on all of eval_data "
                "was not checked, because it is constant, NaN or random for the untrained model."
            )
    return warnings


def _randomize_zero_parameters(model: nn.Module) -> None:
    """Make the samples' losses differ, which they may not if the last layer starts at zero."""
    with isolated_evaluation(model):
        for parameter in model.parameters():
            if parameter.requires_grad and not parameter.any():
                parameter.normal_(std=0.1)


def _check_targets(task: Task, model: nn.Module, options: RunOptions) -> None:
    try:
        metrics = evaluate_metrics(task, model)
    except RunError as error:  # nothing runs yet
        raise TaskError(str(error)) from error
    if options.target_metric is not None and not metrics:
        raise ConfigurationError("task {!r} has no metric; give {} instead", task.name, Option("target_loss"))
    if options.target_loss is not None:
        batches = task.batches(0, 1, 1, options.seed)
        if "loss" not in metrics and isinstance(batches, ShardedBatches) and batches.source.is_stream:
            raise ConfigurationError(
                "{} needs eval_data if train_data is a stream: only its first samples could stand in, and a model may "
                "fit those and no others\n  give the task eval_data, such as a few hundred samples of all kinds",
                Option("target_loss", options.target_loss),
            )
        metrics = with_loss(task, model, metrics)
    targets = options.targets
    if targets is None or targets.crossing({}, metrics, task.lower_is_better) is None:
        return
    if options.target_metric is None:
        name = loss_name(metrics)
        option = Option("target_loss", options.target_loss)
    else:
        name = next(iter(metrics))
        option = Option("target_metric", options.target_metric)
    advice = "give a harder target"
    if not is_lower_better(name, task.lower_is_better):
        advice += f"; if lower is better, add lower_is_better=[{name!r}] to the task"
    raise ConfigurationError(
        "the untrained model already meets {}: its {} is {:.3g}\n  {}", option, name, metrics[name], advice
    )
