"""`geartrain compare --pool` in each rank of its fixed job: a real comparison, on a cluster that is measured first."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from geartrain.cli.doctor.cluster_file import build_cluster, measure_workers
from geartrain.cli.output import print_notes
from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import make_folder, write_files_atomically
from geartrain.compare.compare import DEFAULT_STRATEGIES
from geartrain.reports.loader import GRID_FILE
from geartrain.runtime.launch.launch import current_launch
from geartrain.runtime.launch.remote_folder import share_folder
from geartrain.simulator.cluster.files import dump_cluster, load_cluster, parse_cluster
from geartrain.strategies.registry import parse_list
from geartrain.trainer.run.node_disks import find_storage
from geartrain.trainer.train import default_num_workers

CLUSTER_FILE = "pool.toml"


@contextmanager
def on_measured_pool(arguments: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield this rank's arguments of `geartrain.compare`, given those of rank 0. All ranks must call this."""
    launch = current_launch()
    out: Path | None = arguments["out"]
    if arguments["resume"]:  # the predictions must not change
        assert out is not None, "resuming needs a folder"
        text = launch.on_rank_zero(lambda: dump_cluster(load_cluster(out / CLUSTER_FILE)))
    else:
        measurements = measure_workers(None, arguments["device"])
        text = launch.on_rank_zero(lambda: dump_cluster(build_cluster("pool", measurements)))
    cluster = parse_cluster(text)
    if cluster.num_nodes != launch.num_machines:
        raise ConfigurationError("this comparison needs its {} machines; give them as --nodes", cluster.num_nodes)

    own = {**arguments, "engine": "real", "cluster": cluster}
    if own.get("workers") is None:
        if own.get("strategies") is None and launch.size == 2:  # a server would leave only one worker
            own["strategies"] = "peer_to_peer,ddp"
        strategies = parse_list(own.get("strategies") or ",".join(DEFAULT_STRATEGIES))
        own["workers"] = min(default_num_workers("real", strategy=strategy) for strategy in strategies)
    if launch.rank == 0:
        print_notes(f"geartrain: measured {cluster.summary}")
        if out is not None and (arguments["overwrite"] or not (out / GRID_FILE).exists()):
            make_folder(out)
            write_files_atomically({out / CLUSTER_FILE: text.encode()})
        if out is not None and (out / CLUSTER_FILE).exists():
            own["cluster"] = str(out / CLUSTER_FILE)  # by name, so that `--resume` needs no other flags
    with ExitStack() as stack:
        if out is not None:
            own["out"] = stack.enter_context(share_folder(launch, out, find_storage(launch, out, launch.size)[1]))
        yield own
