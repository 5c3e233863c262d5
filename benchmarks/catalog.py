"""The list of benchmarks. It imports none of them, so that listing is fast."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Benchmark:
    """A benchmark, which publishes its tables in the region of the same name.

    Attributes:
        target: A generator as `package.module:function`.
        minutes: Approximate CPU time.
        arguments: Positional arguments of the function.
        timed: Whether it measures elapsed time, so that other load on the machine changes the results.
        needs: What it needs besides the environment of `make test`.
    """

    name: str
    target: str
    minutes: float
    summary: str
    arguments: tuple[str, ...] = ()
    timed: bool = False
    needs: str = ""

    @property
    def takes_input(self) -> bool:
        return self.needs.startswith("--input")

    @property
    def group(self) -> str:
        return self.target.partition(".")[0]


NAMESPACES = "permission to create network namespaces"

BENCHMARKS = (
    Benchmark("local-methods", "convergence.local_methods:gaps_to_ddp", 22, "when DiLoCo and local SGD match DDP"),
    Benchmark("techniques", "convergence.techniques:added_techniques", 15, "DiLoCo with one technique after another"),
    Benchmark(
        "look-ahead",
        "convergence.look_ahead:steps_to_final_loss",
        30,
        "the steps that four-bit look-ahead needs",
        needs="BERT-tiny and Pythia-14M from Hugging Face, and python3.11-doc",
    ),
    Benchmark(
        "default-loss",
        "convergence.default_loss:excess_losses",
        25,
        "the final loss of `auto` on a slow link, also at twice the tuned rate",
        needs="BERT-tiny and Pythia-14M from Hugging Face, and python3.11-doc",
    ),
    Benchmark(
        "encoder-rules",
        "convergence.encoder_rules:recall_at_equal_time",
        9,
        "rules for training an item encoder",
        needs="google/bert_uncased_L-2_H-128_A-2 from Hugging Face",
    ),
    Benchmark("item-cache-memory", "speed.item_cache:memory", 1, "cached_gear's memory for a million items"),
    Benchmark(
        "offload-memory",
        "speed.offload:memory",
        3,
        "device and host memory of low-communication training, on the fake GPU",
        needs="nats-server",
    ),
    Benchmark("auto-large", "speed.auto_large:throughput", 0.3, "`auto` with Llama on consumer GPUs"),
    Benchmark(
        "pipeline-nodes",
        "speed.pipeline_nodes:memory_and_result",
        3,
        "a pretrained model as a pipeline on two nodes",
        needs="HuggingFaceTB/SmolLM2-135M-Instruct from Hugging Face",
    ),
    Benchmark(
        "fixed-jobs",
        "speed.fixed_jobs:against_torchrun",
        7,
        "steps and restarts of fixed jobs on a pool, against torchrun",
        timed=True,
        needs=NAMESPACES,
    ),
    Benchmark("distgnn-memory", "speed.distgnn:memory", 1.5, "memory per rank"),
    Benchmark("distgnn-speed", "speed.distgnn:speed", 1.5, "an epoch against PyTorch Geometric", timed=True),
    Benchmark("inter-op-speed", "speed.inter_op:speed", 0.5, "steps on two CPU cores", timed=True),
    Benchmark("spiking-memory", "speed.spiking:memory", 0.5, "memory per rank"),
    Benchmark("spiking-speed", "speed.spiking:speed", 0.5, "steps on two CPU cores", timed=True),
    Benchmark("device-time", "accuracy.device_time:step_times", 24, "predicted against real CPU steps", timed=True),
    Benchmark(
        "emulated-links",
        "accuracy.emulated_links:link_errors",
        2,
        "emulated against configured links",
        timed=True,
        needs=NAMESPACES,
    ),
    Benchmark(
        "emulated-steps",
        "accuracy.emulated_steps:step_time_errors",
        6,
        "simulated against emulated training steps",
        timed=True,
        needs=NAMESPACES,
    ),
    Benchmark(
        "gpu-kernels",
        "accuracy.fit_devices:held_out_errors",
        1,
        "fitted against measured kernel times",
        needs="--input FOLDER; see fit_devices.py",
    ),
    Benchmark(
        "gpu-runs",
        "accuracy.fit_frameworks:held_out_errors",
        8,
        "predicted against published GPU runs",
        needs="--input RUNS.csv; see fit_frameworks.py",
    ),
    Benchmark(
        "unseen-sources",
        "accuracy.unseen_sources:held_out_errors",
        6,
        "the same, leaving out whole repositories",
        needs="--input FOLDER; see unseen_sources.py",
    ),
    Benchmark("memory", "accuracy.memory:peak_memory", 3, "predicted against measured tensor memory"),
    Benchmark("speed-memory", "speed.memory:growth", 15, "a worker's memory over 20,000 steps"),
    Benchmark(
        "unequal-gpus",
        "speed.unequal_gpus:speedups",
        1.5,
        "two fake GPUs at 3:1 against the fast one",
        timed=True,
        needs="nats-server",
    ),
    Benchmark(
        "host-memory", "speed.host_memory:bytes_per_parameter", 5, "an elastic node's extra memory", needs="nats-server"
    ),
    Benchmark("pool-start", "speed.pool_start:added_time", 2, "what `run` adds to a script's start", timed=True),
    Benchmark("pool-alone", "speed.alone:step_cost", 4, "what `run` adds to a step without other machines", timed=True),
    Benchmark(
        "speed-commands",
        "speed.commands.benchmark:command_times",
        8,
        "every command and public function beside its baseline",
        timed=True,
        needs="nats-server",
    ),
    Benchmark("speed-simulator", "speed.simulator:cpu_times", 2, "predictions and large simulations"),
    Benchmark(
        "speed-user-tasks",
        "speed.user_tasks:simulation_speed",
        0.9,
        "simulating a user's task on one and two cores",
        timed=True,
    ),
    Benchmark(
        "speed-federated",
        "speed.federated.compare:cost",
        4,
        "FedAvg against pfl, Flower and EXO Gym",
        needs="--input FOLDER; see federated/compare.py",
    ),
    Benchmark("speed-strategies", "speed.strategies:step_times", 1, "strategies against PyTorch's own", timed=True),
    Benchmark(
        "speed-diloco",
        "speed.diloco_torchft:step_times",
        0.3,
        "DiLoCo against torchft's",
        timed=True,
        needs="`pip install torchft==0.2.0 opentelemetry-sdk==1.39.0`",
    ),
    Benchmark(
        "headline",
        "speed.headline.benchmark:time_and_loss",
        35,
        "a fine-tune on two nodes at 20 Mbit/s, against one node, DDP and hivemind",
        timed=True,
        needs=f"{NAMESPACES}, python3.11-doc and `pip install hivemind==1.1.12`",
    ),
    Benchmark(
        "demo", "speed.demo:speedups", 13, "the demo's job against torchrun's DDP", timed=True, needs="nats-server"
    ),
    Benchmark(
        "link-speeds",
        "speed.headline.link_speeds:step_times",
        35,
        "`run` against one node and tuned DDP, from 150 Mbit/s to 10 Gbit/s",
        timed=True,
        needs=f"{NAMESPACES}, and nats-server",
    ),
    Benchmark(
        "second-machine",
        "speed.headline.second_machine:speedups",
        22,
        "the README's chart of `run`, tuned DDP and hivemind against the link's speed",
        timed=True,
        needs=f"{NAMESPACES}, nats-server and `pip install hivemind==1.1.12`",
    ),
    Benchmark(
        "work-division",
        "speed.headline.link_speeds:speedups",
        20,
        "`run` against one node and DDP, with small batches, unequal lengths and unequal nodes",
        timed=True,
        needs=f"{NAMESPACES}, and nats-server",
    ),
    Benchmark("speed-preflight", "speed.preflight:cost", 1, "the preflight check", timed=True),
    Benchmark("speed-train", "speed.training:overhead", 4, "gt.train against torchrun scripts", timed=True),
    Benchmark(
        "switchml", "speed.switchml:all_reduce", 2, "an emulated switch against rings", timed=True, needs=NAMESPACES
    ),
    Benchmark("speed-checkpoint", "speed.checkpoints:stalls", 1.5, "background against blocking saves", timed=True),
    Benchmark(
        "elastic-sharing",
        "speed.sharing:fraction_of_ideal",
        1.5,
        "an elastic job against the sum of its nodes",
        timed=True,
        needs="nats-server",
    ),
    Benchmark(
        "elastic-own-loop",
        "speed.own_loop:speedups",
        1,
        "a script on two nodes against the faster one alone",
        timed=True,
        needs="nats-server",
    ),
    Benchmark("async-sharing", "speed.async_sharing:fraction_of_ideal", 1.5, "a straggler's cost", timed=True),
    Benchmark("chaos", "faults.chaos:recovery", 40, "100 random faults on three nodes", timed=True, needs=NAMESPACES),
    Benchmark(
        "elastic-chaos",
        "faults.elastic_chaos:survival",
        15,
        "150 random faults of the nodes and servers of elastic jobs",
        timed=True,
        needs=f"{NAMESPACES}, nftables and nats-server",
    ),
    Benchmark(
        "pool-chaos",
        "faults.pool_chaos:survival",
        15,
        "55 random faults of a user's loop under `geartrain run`",
        timed=True,
        needs=f"{NAMESPACES}, nftables and nats-server",
    ),
    Benchmark(
        "elastic-rounds",
        "speed.elastic_rounds:step_times",
        3,
        "rounds on 2 to 12 nodes against their predictions",
        timed=True,
        needs=f"{NAMESPACES}, and nats-server",
    ),
    Benchmark("link-cost", "speed.link_cost:cpu_seconds", 0.5, "CPU time per GB on each route", needs="nats-server"),
    Benchmark("long-job", "faults.long_job:resources", 17, "what grows in 10,000 rounds", needs="nats-server"),
    Benchmark("replica-drift", "faults.replica_drift:distances", 0.2, "how far healthy replicas drift apart"),
    Benchmark("audit-limits", "faults.audit_limits:limits", 2, "how far honest and faulty nodes differ in an audit"),
    Benchmark(
        "verification-cost",
        "faults.verification_cost:added_time",
        0.5,
        "what the tests add to a job",
        needs="nats-server",
    ),
    Benchmark("bandwidth-figure", "figures.bandwidth:picture", 1, "the time to a target against bandwidth"),
)
