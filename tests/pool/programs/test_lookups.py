"""The paths that a process looks for in vain. An audit hook cannot be removed, so it runs in a process of its own."""

import subprocess
import sys

PROGRAM = """
import contextlib, glob, os, pathlib, pickle, shutil, sys
from geartrain.pool.programs.lookups import take_missed_paths, watch_lookups

watch_lookups(os.getcwd())
assert "torch" not in sys.modules and pickle.loads(pickle.dumps(os.stat)) is os.stat

os.path.exists("tested"), os.path.isfile(b"bytes"), pathlib.Path("a/path").exists(), glob.glob("listed/*")
with contextlib.suppress(FileNotFoundError):
    open("opened")

os.path.exists("../outside"), os.path.exists("nul\\0"), os.stat(1), os.listdir()
if not os.path.exists("downloaded"):
    open("downloaded", "w").close()
shutil.copy2("downloaded", "copy", follow_symlinks=False)
os.remove("sent")
os.path.exists("sent")
print(*map(os.path.relpath, take_missed_paths()))

os.path.exists("tested")
assert take_missed_paths() == []
"""


def test_only_paths_that_stay_missing_are_noted_and_only_once(tmp_path):
    (tmp_path / "sent").touch()
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, text=True)
    assert output.split() == ["tested", "bytes", "a/path", "listed", "opened"]
