"""Build small synthetic run folders whose times are known exactly."""

from geartrain.core.results.run_result import RunResult, RunSetup
from geartrain.core.trace.rank_log import BlockedInterval, CommOp, RankLog, RunRecord, Span, StepLogEntry
from geartrain.core.trace.run_files import checksummed_json, log_files, software_versions
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.trainer.run.measurements import with_measurements
from tests.run_results import with_fields

COMPUTE, TRANSFER = 0.004, 0.002


def make_rank_log(rank, num_ranks, steps, *, delay=0.0, role="worker", background=False, scale=1.0):
    """Return a log whose steps are compute and then an all-reduce, which the last rank joins `delay` seconds late."""
    log, length = RankLog(rank, role), COMPUTE + delay + scale * TRANSFER
    for step in range(steps):
        begin = step * length
        posted = begin + COMPUTE + (delay if rank == num_ranks - 1 else 0.0)
        end = begin + length
        key = ("workers", step)
        log.ops.append(CommOp(key, "all_reduce", 1000 * (rank + 1), 2, posted, "", tuple(range(num_ranks)), 4000, end))
        log.blocked.append(BlockedInterval(posted, end, key, ""))
        if background:
            log.blocked.append(BlockedInterval(begin, begin + COMPUTE, None, "averaging", "queue"))
            log.spans.append(Span(begin, begin + COMPUTE / 2, "mix <b>models</b>", "averaging"))
        log.steps.append(StepLogEntry(step, begin, end, {"loss": 2.0 / (step + 1), "samples": 8}))
    log.end = steps * length
    return log


def make_record(num_ranks, steps=4, *, delay=0.001, background=False, scale=1.0, server=False):
    logs = [
        make_rank_log(rank, num_ranks, steps, delay=delay, background=background, scale=scale)
        for rank in range(num_ranks)
    ]
    if server:
        logs[-1].role = "server"
    links = {f"node-{rank}.up": 1000.0 * (rank + 1) for rank in range(num_ranks)}
    results = [None] * num_ranks
    return RunRecord(engine="simulated", logs=logs, results=results, wall=0.1, virtual=True, link_bytes=links)


def make_setup(strategy, workers, cluster="ethernet-1g", engine="simulated"):
    names = {"strategy": strategy, "task": "digits", "subject": "digits", "cluster": cluster, "engine": engine}
    return RunSetup(command="compare", **names, workers=workers, batch=8 * workers, samples_per_step=8 * workers)


def write_run(folder, record, *, strategy="ddp", cluster="ethernet-1g", **values):
    """Write a run folder as `geartrain compare` does. `values` replace fields of the result."""
    parts = compute_run_time_breakdown(record)
    workers = sum(log.role == "worker" for log in record.logs)
    setup = make_setup(strategy, workers, cluster, record.engine)
    result = RunResult(setup=setup, versions=software_versions()).with_quality(metrics={"accuracy": 0.25})
    folder.mkdir(parents=True, exist_ok=True)
    with_fields(with_measurements(result, record, parts), **values).write(folder, log_files(record, parts))
    return folder


def write_grid(folder, *, strategies=("ddp", "peer_to_peer"), ranks=(2, 4), failed=()):
    """Write a comparison in which the n-th strategy communicates n times as long. `failed` strategies get no files."""
    runs = {}
    for workers in ranks:
        for i, strategy in enumerate([*strategies, *failed]):
            name = f"{strategy}--{workers}".replace("/", "-")
            runs[name] = dict(make_setup(strategy, workers))
            if strategy not in failed:
                record = make_record(workers, scale=i + 1.0)
                write_run(folder / name, record, strategy=strategy, analytical_step_time=0.007)
    (folder / "grid.json").write_bytes(checksummed_json({"arguments": {}, "files": {}, "runs": runs}))
    (folder / "baselines.json").write_bytes(checksummed_json({}))
    return folder
