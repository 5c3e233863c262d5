"""Fuzz cases that run CLI commands in-process on mutated inputs.

Each case writes its files to a folder and returns command arguments. A command may succeed or reject the input. An
exception, an exit code not in docs/reference/cli.md, or more than `CPU_TIME_LIMIT` seconds of CPU time is a failure.
"""

import contextlib
import gzip
import hashlib
import io
import json
import re
import shutil
import signal
import tempfile
import time
from functools import cache
from pathlib import Path

from geartrain.cli.main import main
from geartrain.common.resource_limits import MAX_RANKS
from geartrain.core.trace.run_files import checksummed_json
from tests.fuzzing import mutations

ROOT = Path(__file__).parents[2]
CPU_TIME_LIMIT = 30.0
"""CPU seconds after which a case counts as hung. Includes the first import of Transformers or Altair."""

MODEL = """
import torch
from torch import nn

from geartrain import Model


def small(width=8, depth=2):
    module = nn.Sequential(*[nn.Linear(width, width) for _ in range(min(depth, 4))])
    return Model(module=module, inputs=[torch.empty(1, width)], loss=lambda out: out.mean())
"""
STRATEGIES = (
    "ddp:overlap=false,bucket_size=25MiB,dear:bucket_size=25MiB",
    "parameter_server:servers=4,placement=colocated,peer_to_peer:kind=broadcast,sends=all_at_once",
    "adascale:scale=1000,num_microbatches=2,local_sgd:period=4,warmup=10,dasgd:period=4,delay=1",
    "diloco:period=8,outer_lr=0.7,outer_momentum=0.9,dpsgd:graph=exponential,consensus_every=10,adpsgd:graph=ring",
    "ddp:codec=top_k,exchange=all_gather,density=0.01,powersgd:rank=4,qsgd:levels=7,block_size=512",
    "switchml:payload=256,slots=64,packet_loss=0.01,async_sgd:grads_per_update=2,max_staleness=4,"
    "mg_wfbp,gtop_k:density=0.001",
)
QWEN2 = {
    "model_type": "qwen2",
    "architectures": ["Qwen2ForCausalLM"],
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "vocab_size": 64,
    "hidden_act": "silu",
    "dtype": "float32",
    "attn_implementation": "sdpa",
    "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0},
}
COMPUTE = ("roofline:efficiency=0.5", "constant:10 us", "profile:v100")


@cache
def _text(path):
    return (ROOT / path).read_text(encoding="utf-8")


def _model(folder):
    path = folder / "model.py"
    if not path.exists():
        path.write_text(MODEL)
    return f"{path}:small"


def _toml(name, *patterns):
    def written(random, folder):
        sources = sorted(path for pattern in patterns for path in ROOT.glob(pattern))
        (folder / name).write_text(mutations.text(random, _text(random.choice(sources))), encoding="utf-8")
        return str(folder / name)

    return written


_cluster = _toml("cluster.toml", "examples/clusters/*.toml", "geartrain/simulator/cluster/presets/*.toml")
_device = _toml("device.toml", "geartrain/simulator/cluster/devices/*.toml")


def cluster(random, folder):
    return ["list", "clusters", _cluster(random, folder), *random.choice(([], ["--json"]))]


def device(random, folder):
    text = 'name = "c"\nsource = "s"\n[[nodes]]\ncount = 4\ndevice = "device.toml"\n'
    text += '[topology]\nkind = "star"\nlink = { bandwidth = "1 Gbit/s", latency = "50 us" }\n'
    path = Path(_device(random, folder))
    (folder / "cluster.toml").write_text(text.replace("device.toml", str(path)))
    return ["list", "clusters", str(folder / "cluster.toml")]


def predict_cluster(random, folder):
    return [
        "predict",
        "--workload",
        _model(folder),
        "--workers",
        "1,3",
        "--cluster",
        _cluster(random, folder),
        "--json",
    ]


def strategy(random, folder):
    text = mutations.text(random, random.choice(random.choice(STRATEGIES).split(",dear:")[:1]))
    return [
        "predict",
        "--workload",
        _model(folder),
        "--cluster",
        "ethernet-10g",
        "--workers",
        "4",
        "--strategies",
        text,
    ]


def one_strategy(random, folder):
    return ["list", "strategies", mutations.text(random, random.choice(STRATEGIES).split(",")[0])]


def strategy_file(random, folder):
    text = 'name = "ddp"\nbucket_size = "25 MiB"\noverlap = false\n'
    (folder / "plan.toml").write_text(mutations.text(random, text), encoding="utf-8")
    return ["predict", "--workload", _model(folder), "--workers", "2", "--strategies", str(folder / "plan.toml")]


def numbers(random, folder):
    flags = "--workers 2,4 --batch 64 --compute roofline:efficiency=0.5 --cluster local,ethernet-1g"
    return ["predict", "--workload", _model(folder), *mutations.text(random, flags).split(" ")]


def workload(random, folder):
    settings = random.choice(
        ("width=16,depth=1", "dtype=bf16,activation_checkpoint=blocks", "optimizer=adamw,dtype=bf16_mixed")
    )
    return ["predict", "--workload", mutations.text(random, f"{_model(folder)}:{settings}"), "--workers", "1"]


def _mutate_within_limit(mutated, number, most):
    """Return a mutation, redrawing those that are valid but large enough to be legitimately slow.

    Numbers above `most` count as large, while those above `MAX_RANKS` are rejected by the command.
    """
    while True:
        text = mutated()
        if not any(most < int(found) <= MAX_RANKS for found in re.findall(number, text) if len(found) < 9):
            return text


def configuration(random, folder):
    config = {"model_type": "gpt2", "n_embd": 16, "n_layer": 1, "n_head": 2, "vocab_size": 64, "n_positions": 8}
    llama = {"model_type": "llama", "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    llama |= {"intermediate_size": 32, "vocab_size": 64, "max_position_embeddings": 8}
    text = _mutate_within_limit(lambda: mutations.data(random, random.choice((config, llama))), r'_layers?": (\d+)', 16)
    (folder / "config.json").write_text(text, encoding="utf-8")
    return ["predict", "--workload", f"hf:{folder / 'config.json'}", "--workers", "1"]


def compute(random, folder):
    text = mutations.text(random, random.choice(COMPUTE))
    return ["predict", "--workload", _model(folder), "--workers", "1", "--compute", text]


def bandwidths(random, folder):
    text = mutations.text(random, "1Gbit/s,2.5 GB/s")
    return ["predict", "--workload", _model(folder), "--strategies", "ddp,dear", "--workers", "2", "--bandwidth", text]


RUN = "ddp--local--2"
_RUN_FILES = (
    f"{RUN}/run.json",
    f"{RUN}/run.json",
    f"{RUN}/steps.jsonl",
    f"{RUN}/trace.json.gz",
    "grid.json",
    "baselines.json",
)


@cache
def _comparison_files():
    """Return the files of a finished comparison by name, with a fault added to its run."""
    command = "compare --task digits --strategies ddp --workers 2 --steps 11 --target-loss 2.29 --jobs 1"
    command += " --one-worker-budget 0 --out"
    with tempfile.TemporaryDirectory() as folder:
        code, output = call([*command.split(), folder])
        assert code == 0, output
        fault = {"begin": 0.001, "end": None, "what": "dies", "where": "node-1", "ranks": [1]}
        edit_file(
            Path(folder, RUN, "run.json"),
            lambda run: {**run, "nodes": {**run["nodes"], "events": [fault]}},
        )
        return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def write_comparison(folder):
    shutil.rmtree(folder, ignore_errors=True)
    (folder / RUN).mkdir(parents=True)
    for name, content in _comparison_files().items():
        (folder / name).write_bytes(content)
    return folder


def edit_file(path, edit):
    """Replace a file's data with `edit(data)`, and update the checksums so that only a schema can reject it."""
    if path.suffix == ".json":
        data = json.loads(path.read_bytes())
        has_checksum = isinstance(data, dict) and data.pop("checksum", None)
        path.write_bytes(checksummed_json(edit(data)) if has_checksum else json.dumps(edit(data)).encode())
        return
    if path.suffix == ".gz":
        content = gzip.compress(json.dumps(edit(json.loads(gzip.decompress(path.read_bytes())))).encode())
    else:
        content = "\n".join(
            map(json.dumps, edit([json.loads(line) for line in path.read_bytes().splitlines()]))
        ).encode()
    path.write_bytes(content)
    checksum = {path.name: hashlib.sha256(content).hexdigest()}
    edit_file(path.with_name("run.json"), lambda run: {**run, "files": run["files"] | checksum})


def _damage_one(random, folder, names):
    """Damage the bytes of one of the named files, or give it wrong values and types. Return the folder's name."""
    path = folder / random.choice(names)
    if random.random() < 0.2:
        path.write_bytes(mutations.corrupt_bytes(random, path.read_bytes()))
    else:
        edit_file(path, lambda data: mutations.values(random, data))
    return str(folder)


def report(random, folder):
    return ["report", _damage_one(random, write_comparison(folder / "runs"), _RUN_FILES)]


def export(random, folder):
    return ["report", report(random, folder)[1], "--to", f"csv:{folder / 'tables'}"]


def resume(random, folder):
    names = ("grid.json", "grid.json", "baselines.json", "compute.json", f"{RUN}/run.json")
    return ["compare", "--jobs", "1", "--resume", _damage_one(random, write_comparison(folder / "runs"), names)]


def transformers_config(random, folder):
    import transformers.models.qwen2.modeling_qwen2  # noqa: F401 - imported outside the time limit

    text = _mutate_within_limit(lambda: mutations.data(random, QWEN2), r'_layers": (\d+)', 16)
    (folder / "config.json").write_text(text, encoding="utf-8")
    return ["predict", "--workload", f"hf:{folder / 'config.json'}:seq_len=8", "--workers", "1"]


CASES = {
    case.__name__: case
    for case in (
        *(cluster, device, predict_cluster, strategy, one_strategy, strategy_file, numbers, workload, configuration),
        *(compute, bandwidths, report),
        *(export, resume, transformers_config),
    )
}


class CPUTimeExceeded(BaseException):
    """A case computes longer than it may."""


@contextlib.contextmanager
def cpu_time_limit(given):
    """Limit the enclosed code to `CPU_TIME_LIMIT` seconds, naming `given` on failure."""
    before = signal.signal(signal.SIGPROF, _too_long)
    signal.setitimer(signal.ITIMER_PROF, CPU_TIME_LIMIT)
    begin = time.process_time()
    try:
        yield
    except CPUTimeExceeded as error:
        error.add_note(f"given: {given}")
        raise
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    assert time.process_time() - begin < CPU_TIME_LIMIT, f"{given} computed for {time.process_time() - begin:.1f} s"


def run(case, random, folder):
    """The arguments, the exit code and all that one mutated command prints; raises whatever it raises."""
    args = case(random, folder)
    with cpu_time_limit(args):
        return args, *call(args)


def call(args):
    """Run a command in this process, and return its exit code and output."""
    out, err = io.StringIO(), io.StringIO()
    code = 0
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            main([arg for arg in args if arg])
        except SystemExit as left:
            code = left.code or 0
    return code, err.getvalue() + out.getvalue()


def _too_long(number, frame):
    raise CPUTimeExceeded
