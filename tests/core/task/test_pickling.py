"""A task means the same in the process that receives it."""

import pickle
import sys

from geartrain.common.usercode import loader
from geartrain.tasks.registry import get_task

SOURCE = """
import torch
from tests.core.task.parts import make_task

order = torch.randperm(40)

def training_rows():
    return order[:20]

task = make_task(train_data=training_rows)
"""


def test_random_globals_of_a_task_file_are_the_same_after_unpickling(tmp_path, monkeypatch):
    path = tmp_path / "random_split.py"
    path.write_text(SOURCE)
    task = get_task(f"{path}:task")
    payload = pickle.dumps(task)
    monkeypatch.setattr(loader, "_load_module", loader._load_module.__wrapped__)  # a new process runs the file again
    assert pickle.loads(payload).example_batch(20).data.equal(task.example_batch(20).data)


def test_a_file_that_only_changes_an_imported_module_runs_again(tmp_path, monkeypatch):
    (tmp_path / "base_split.py").write_text(SOURCE)
    path = tmp_path / "variant.py"
    path.write_text("import base_split\nbase_split.order = base_split.order + 100\ntask = base_split.task")
    payload = pickle.dumps(get_task(f"{path}:task"))
    monkeypatch.setattr(loader, "_load_module", loader._load_module.__wrapped__)
    del sys.modules["base_split"]
    assert pickle.loads(payload).example_batch(20).data.min() >= 100
    del sys.modules["base_split"]
