"""The demo's job, which is `examples/char_lm.py` with a text of the right length, and uses of its model."""

from __future__ import annotations

import random
import shutil
import sysconfig
import time
from pathlib import Path

import torch

from examples import char_lm

JOB = ["char_lm.py", "train.txt", "held-out.txt"]
MIN_STEPS = 12
HELD_OUT_BYTES = 20_000
PROMPTS = ("def __in", "raise Val", "if not isin", "except Attr")


def choose_num_steps(seconds: float) -> int:
    """Return how many steps one core of this machine computes in about that time."""
    model = char_lm.CharLM()
    windows = torch.randint(256, (char_lm.BATCH_SIZE, char_lm.SEQ_LEN + 1))
    timings = []
    for _ in range(6):
        begin = time.perf_counter()
        char_lm.next_byte_loss(model, windows).backward()
        timings.append(time.perf_counter() - begin)
    steps_per_epoch = round(seconds / min(timings) / char_lm.EPOCHS)
    return max(MIN_STEPS, steps_per_epoch * char_lm.EPOCHS)


def write_project(folder: Path, num_steps: int) -> None:
    """Write the script and its text: shuffled paragraphs of Python's standard library. Every tenth file is held out."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    held_out_files = files[::10]
    train_files = [path for path in files if path not in held_out_files]
    train_bytes = num_steps // char_lm.EPOCHS * char_lm.BATCH_SIZE * char_lm.SEQ_LEN + 1
    folder.mkdir()
    shutil.copy(char_lm.__file__, folder)
    for name, sources, size in (
        ("train.txt", train_files, train_bytes),
        ("held-out.txt", held_out_files, HELD_OUT_BYTES),
    ):
        paragraphs = b"\n\n".join(path.read_bytes() for path in sources).split(b"\n\n")
        random.Random(0).shuffle(paragraphs)
        text = b"\n\n".join(paragraphs)
        (folder / name).write_bytes((text * (1 + size // len(text)))[:size])


def complete_prompts(weights: Path) -> dict[str, str]:
    """Load the saved model, and return the most likely rest of each prompt's line."""
    model = char_lm.CharLM()
    model.load_state_dict(torch.load(weights))
    completions = {}
    for prompt in PROMPTS:
        tokens = list(f"\n    {prompt}".encode())
        rest = ""
        while len(rest) < 24:
            with torch.no_grad():
                tokens.append(int(model(torch.tensor([tokens]))[0, -1].argmax()))
            if not chr(tokens[-1]).isprintable():
                break
            rest += chr(tokens[-1])
        completions[prompt] = rest.rstrip()
    return completions
