import pickle
import sys

from geartrain.tasks.registry import get_task


def test_task_file_imports_its_neighbors_also_in_another_process(tmp_path, monkeypatch):
    original_path = list(sys.path)
    monkeypatch.setattr(sys, "path", list(original_path))
    (tmp_path / "neighbor_model.py").write_text("import torch\n\nclass Net(torch.nn.Module): pass")
    (tmp_path / "mine.py").write_text(
        "from neighbor_model import Net\nfrom tests.core.task.parts import make_task\ntask = make_task(model=Net)"
    )
    payload = pickle.dumps(get_task(f"{tmp_path}/mine.py:task"))

    sys.path[:] = original_path  # as in a new process
    del sys.modules["neighbor_model"]
    assert type(pickle.loads(payload).build_model(0)).__name__ == "Net"
    del sys.modules["neighbor_model"]
