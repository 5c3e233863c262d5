"""Train a model on handwritten digits, use it, compare four strategies, survive a node failure, and write one report.

`make demo` runs this. It needs no GPU. The last part downloads `nats-server` once, unless that is installed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import torch
from safetensors.torch import load_file

import geartrain as gt
from geartrain.tasks.digits import Digits

OUT = Path("runs/demo")
CLUSTER = Path(__file__).parent / "clusters" / "slow-network.toml"
STEPS = 400
BATCH = 64
JOIN_STEP = 100
STEPS_WITH_TWO_NODES = 100

WIDTH = 80
IMAGES_SHOWN = 4
SHADES = " .:+#"

TRAIN = "Train on handwritten digits with two processes (measured)"
COMPARE = "Compare the time to 90 % accuracy on 50 Mbit/s links (simulated)"
ELASTIC = "Add a node during training, and then kill it (measured)"


def train_model() -> gt.RunResult:
    return gt.train(
        "digits",
        strategy="ddp",
        workers=2,
        device="cpu",
        batch=BATCH,
        steps=STEPS,
        evaluate_every=100,
        out=OUT / "train",
        overwrite=True,
        progress=True,
    )


def show_predictions(weights: Path) -> None:
    """Load the saved weights into a new model, and classify images that it was not trained on."""
    task = Digits()
    model = task.build_model(0)
    model.load_state_dict(load_file(weights))
    model.eval()
    images, labels = next(task.eval_batches()).data
    with torch.no_grad():
        predictions = model(images).argmax(dim=1)

    num_correct = int((predictions == labels).sum())
    print(f"The saved model classifies {num_correct} of {len(labels)} held-out images correctly. For example:\n")
    columns = []
    for index in range(0, len(images), len(images) // IMAGES_SHOWN):
        caption = [f"   predicted {predictions[index]}", f"   label     {labels[index]}"]
        columns.append([*draw_image(images[index, 0]), "", *caption])
    for cells in zip(*columns, strict=True):
        print("".join(cell.ljust(WIDTH // IMAGES_SHOWN) for cell in cells).rstrip())


def draw_image(image: torch.Tensor) -> list[str]:
    """Return a line of text for each row of an image with values from 0 to 1."""
    lines = []
    for row in image.tolist():
        lines.append("".join(2 * SHADES[round(pixel * (len(SHADES) - 1))] for pixel in row))
    return lines


def compare_strategies() -> gt.Comparison:
    comparison = gt.compare(
        task="digits",
        strategies=["parameter_server", "peer_to_peer", "ddp:exchange=ring", "gear"],
        cluster=CLUSTER,
        workers=4,
        target_metric=0.9,
        seeds=2,
        one_worker_budget=0.5,  # enough to find that one worker needs a much smaller batch
        out=OUT / "compare",
        overwrite=True,
    )
    if comparison.interrupted:
        raise KeyboardInterrupt
    if comparison.failed:
        raise SystemExit(str(comparison))
    return comparison


class SecondNode(gt.Callback):
    """Starts another node while the job runs, and kills it after the two have trained together for a while."""

    def __init__(self, invite: Path) -> None:
        self.invite = invite
        self.log_path = OUT / "second-node.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.kill_step: int | None = None

    def on_log(self, metrics: gt.StepMetrics) -> None:
        if self.process is None and metrics.step >= JOIN_STEP:
            print("Starting a second node...", flush=True)
            self.start()
        if metrics.num_nodes != 2:
            return
        if self.kill_step is None:
            print("It has downloaded the model from the main node, and shares each batch.", flush=True)
            self.kill_step = metrics.step + STEPS_WITH_TWO_NODES
        elif metrics.step >= self.kill_step and self.process.poll() is None:
            print("Killing it. The main node continues after five seconds of silence.", flush=True)
            self.close()

    def start(self) -> None:
        command = [sys.executable, "-m", "geartrain", "train", "--task", "digits", "--device", "cpu"]
        command += ["--join", str(self.invite)]
        with self.log_path.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, "OMP_NUM_THREADS": "1"})

        # A real job would keep training, but this one would end before the new process has imported PyTorch.
        while len(gt.status(self.invite).nodes) < 2:
            if self.process.poll() is not None:
                raise RuntimeError(f"the second node failed to start; see {self.log_path}")

    def close(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


def train_with_node_failure(server_folder: str) -> gt.RunResult | None:
    """Return the result of an elastic job, or None if its server cannot start."""
    try:
        server = gt.serve("127.0.0.1:0", server_folder)
    except gt.ConfigurationError as error:
        print(f"Skipped: {error}")
        return None
    torch.set_num_threads(1)  # both nodes share this machine's cores
    with server, closing(SecondNode(server.invite_path)) as second_node:
        return gt.train(
            "digits",
            strategy="ddp",
            join=server.invite_path,
            main=True,
            device="cpu",
            batch=BATCH,
            steps=STEPS,
            evaluate_every=100,
            callbacks=[second_node],
            out=OUT / "elastic",
            overwrite=True,
            progress=True,
        )


def print_heading(heading: str) -> None:
    print(f"\n{heading}\n{'=' * WIDTH}", flush=True)


def main() -> None:
    os.environ.pop("GEARTRAIN_JOIN", None)  # never join a job of the user's
    os.environ.pop("GEARTRAIN_MAIN", None)

    print_heading(f"1. {TRAIN}")
    training = train_model()
    print(f"\n{training}\n")
    show_predictions(training.model_folder / "model.safetensors")

    print_heading(f"2. {COMPARE}")
    comparison = compare_strategies()
    print(comparison)
    print("\ngear is our reading of the paper.")
    results = {TRAIN: training, COMPARE: comparison}

    print_heading(f"3. {ELASTIC}")
    with tempfile.TemporaryDirectory() as server_folder:
        elastic = train_with_node_failure(server_folder)
    if elastic is not None:
        results[ELASTIC] = elastic
        print(f"\nThe job finished all {elastic.steps} steps, with an accuracy of {elastic.quality.metric:.3f}.")
        loss = elastic.quality.metrics["loss"]
        loss_without_failure = training.quality.metrics["loss"]
        print(f"The held-out loss is {loss:.4f}. In part 1, without a failure, it was {loss_without_failure:.4f}.")

    report = gt.combine_reports(results, OUT / "report.html", title="geartrain demo", overwrite=True)
    print(f"\nOpen the report in a browser: {report}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(130) from None
