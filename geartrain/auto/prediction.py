"""The answer of `geartrain.predict` for `auto`: which layout fits the given devices, and how fast it is.

Training with `auto` leaves out tensor, context and expert parallelism and offloading, because they do not work with
every model. A prediction tries them too, since its reader can test the layout. It then says what training would choose.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from geartrain.auto import rule
from geartrain.auto.layout_search.candidate import PredictedLayout, ranking_score
from geartrain.auto.layout_search.fastest import layout_request
from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError, TaskError
from geartrain.common.options import Option
from geartrain.common.units import format_memory, format_time
from geartrain.core.results.forecast import Forecast
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import ChosenRun, RunSpec
from geartrain.simulator.prediction.settings import TRANSFORMERS, can_fuse_loss, with_fused_loss

_OFFLOAD_BATCH_FACTOR = 16
"""The host's optimizer step takes the same time at any batch size, so jobs that offload accumulate many gradients."""


def choose_for_prediction(spec: RunSpec) -> ChosenRun:
    """Return the fastest run that surely fits, or else one that may fit, or else the leanest.

    The run that training would choose is preferred, unless another is clearly faster.

    Raises:
        ConfigurationError: If no layout is valid, or if a model fits on no node of an elastic job.
    """
    is_elastic = spec.cluster.server_link is not None
    if is_elastic:  # each node holds a whole replica, so there are no further layouts
        choice = predict(spec).choice
        assert choice is not None, "`auto` has chosen"
        return choice

    choice = _choose_fitting(spec)
    if choice is None:
        return _leanest_layout(spec)
    if not (spec.has_default_batch and choice.spec.offloads_state):
        return choice
    accumulating = _choose_fitting(replace(spec, batch=_OFFLOAD_BATCH_FACTOR * spec.batch))
    # Per sample, the larger batch must be clearly faster.
    time_to_beat = _OFFLOAD_BATCH_FACTOR * choice.forecast.step_time / rule.MIN_GAIN
    if accumulating is None or accumulating.forecast.step_time > time_to_beat:
        return choice
    text = f"larger than the default of {spec.batch}, since offloading is slow with small batches"
    return _with_line(accumulating, "Batch", text)


def _choose_fitting(spec: RunSpec) -> ChosenRun | None:
    trained = _predict_training(spec)
    fastest = _choose_among_layouts(spec, trained, must_surely_fit=False)
    if fastest is None:
        return None
    risky = predict(fastest.spec)
    if risky.surely_fits:
        return fastest
    safe = _choose_among_layouts(spec, trained, must_surely_fit=True)
    if safe is None:
        return fastest
    if safe.forecast.step_time <= rule.TOLERANCE * risky.step_time:
        return safe
    text = (
        f"{fastest.strategy} takes {format_time(risky.step_time)} a step, "
        f"but may need {format_memory(risky.memory_range[1])}"
    )
    return _with_line(safe, "Riskier", text)


def _choose_among_layouts(spec: RunSpec, trained: Prediction | None, *, must_surely_fit: bool) -> ChosenRun | None:
    found = _find_fastest(spec, must_surely_fit)
    if trained is not None and trained.choice is not None and (trained.surely_fits or not must_surely_fit):
        if found is None or _is_as_fast(trained, trained.choice, found):
            return trained.choice
        if _is_faster_only_by_precision(found, trained.choice):
            text = (
                f"autocast; {found.layout.to_preset_strategy()} is predicted at "
                f"{format_time(found.prediction.step_time)}, but only because that assumes 16-bit parameters"
            )
            return _with_line(trained.choice, "Precision", text)
    if found is not None:
        return _chosen_layout(spec, found, trained)

    for with_trainer in _with_hugging_face_trainer(spec):
        found = _find_fastest(with_trainer, must_surely_fit)
        if found is not None:
            return _chosen_layout(spec, found, trained=None)
    return None


def _is_as_fast(prediction: Prediction, choice: ChosenRun, found: PredictedLayout) -> bool:
    return ranking_score(prediction) * choice.forecast.step_factor <= rule.TOLERANCE * found.ranking_score


def _is_faster_only_by_precision(found: PredictedLayout, trained: ChosenRun) -> bool:
    """Return whether `trained` would be as fast as `found` if it cast its parameters, as sharded layouts do."""
    if trained.spec.casts_parameters or not found.prediction.spec.casts_parameters:
        return False
    return _is_as_fast(predict(trained.spec.with_cast_parameters()), trained, found)


def _with_line(choice: ChosenRun, label: str, text: str) -> ChosenRun:
    return replace(choice, lines={**choice.lines, label: text})


def _predict_training(spec: RunSpec) -> Prediction | None:
    """Return the prediction of what `train` would choose, or None if it would find nothing."""
    if not spec.framework_profile.is_eager:
        return None
    try:
        return predict(spec)
    except InsufficientMemoryError:
        return None
    except TaskError:
        if spec.batch >= spec.ranks:
            raise
        return None  # workers that split a model can share a sample


def _predictor(spec: RunSpec, must_surely_fit: bool = False) -> LayoutPredictor:
    # The answer states how much host memory offloading needs, so a guess at the host must not rule it out.
    request = replace(layout_request(spec), limits_unknown_host_memory=False, must_surely_fit=must_surely_fit)
    return LayoutPredictor(request)


def _find_fastest(spec: RunSpec, must_surely_fit: bool) -> PredictedLayout | None:
    found = MeshSearch(_predictor(spec, must_surely_fit), spec.ranks, spec.batch).run()
    return found[0] if found else None


def _with_hugging_face_trainer(spec: RunSpec) -> Iterator[RunSpec]:
    """Yield the job for the Trainer, which can also shard quantized weights and fuse the loss."""
    if spec.framework is not None or not spec.workload.recipe.model_type:
        return
    yield replace(spec, framework=TRANSFORMERS)
    if can_fuse_loss(spec.workload, TRANSFORMERS):
        yield replace(spec, framework=with_fused_loss(spec.workload, TRANSFORMERS))


def _chosen_layout(spec: RunSpec, found: PredictedLayout, trained: Prediction | None) -> ChosenRun:
    layout = found.layout
    chosen = replace(found.prediction.spec, strategy=layout.to_preset_strategy()).with_explicit_stages()
    lines = {"Chose": str(chosen.strategy), "Layout": layout.describe()}
    forecast = _exact_forecast(spec, found.prediction)

    if chosen.framework != spec.framework:
        option = Option("framework", str(chosen.framework))
        lines["Training"] = f"memory is too short in geartrain's own trainer; this is for {option}"
    elif trained is not None and trained.choice is not None:
        lines["Training"] = (
            f"give this strategy by name; auto would train with {trained.choice.strategy}, "
            f"at {format_time(trained.step_time)} a step"
        )
        if chosen.casts_parameters and not trained.choice.spec.casts_parameters:
            lines["Training"] += " under autocast"
        forecast = _with_single_machine(forecast, trained.choice.forecast)
    elif spec.framework_profile.is_eager:
        lines["Training"] = "give this strategy by name; auto does not train with such layouts"
    return ChosenRun(spec=chosen, strategy=chosen.strategy, lines=lines, forecast=forecast)


def _leanest_layout(spec: RunSpec) -> ChosenRun:
    predictor = _predictor(spec)
    predictions = MeshSearch(predictor, spec.ranks, spec.batch).predict_lowest_memory_layouts()
    leanest = min(predictions, key=lambda prediction: prediction.peak_memory.required, default=None)
    if leanest is None:
        reason = next(iter(predictor.rejected.values()), "give a batch that is a multiple of the workers")
        raise ConfigurationError(
            "no layout trains a batch of {} on {} worker(s) with {}: {}",
            spec.batch,
            spec.ranks,
            str(spec.assumed_framework),
            reason,
        )

    recipe = spec.workload.recipe
    advice = "more devices, or devices with more memory"
    if recipe.seq_len and recipe.model_type and recipe.tuning != "qlora":
        advice += f"; or {Option('qlora', True)}"
    if recipe.seq_len:
        advice += f"; or a shorter {Option('seq_len')}"
    lines = {"Chose": f"no layout that is modeled fits; the leanest is {leanest.spec.strategy}", "Try": advice}
    forecast = _exact_forecast(spec, leanest)
    return ChosenRun(spec=leanest.spec, strategy=leanest.spec.strategy, lines=lines, forecast=forecast)


def _exact_forecast(spec: RunSpec, prediction: Prediction) -> Forecast:
    return Forecast(workers=spec.ranks, step_time=prediction.step_time, step_factor=1.0)


def _with_single_machine(forecast: Forecast, baseline: Forecast) -> Forecast:
    if baseline.single_machine_step_time is None:
        return forecast
    return replace(
        forecast,
        single_machine=baseline.single_machine,
        single_machine_step_time=baseline.single_machine_step_time,
        speedup=baseline.single_machine_step_time / forecast.step_time,
    )
