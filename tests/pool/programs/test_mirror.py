"""Mirrors folders between ranks in one process. A single shared folder is the reference."""

import os
import random
import shutil
import time
from concurrent.futures import Future
from contextlib import ExitStack

import pytest

from geartrain.common.errors import RunError
from geartrain.pool.programs import folder as folder_module
from geartrain.pool.programs import mirror as mirror_module
from geartrain.pool.programs.folder import MirroredFolder, PathChange
from geartrain.pool.programs.mirror import Mirror
from geartrain.pool.programs.paths import MirroredPaths
from tests.network.local_network import LocalNetwork

NAMES = ["main", "pc1", "pc2"]
TOKEN = "hf_" + "aB3dE6gH9jK2mN5pQ8sT1vW4yZ7bC0eF3h"


def write(folder, name, text="x"):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


def content(folder):
    return {path.relative_to(folder).as_posix(): path.is_file() and path.read_text() for path in folder.rglob("*")}


class Job(LocalNetwork):
    def __init__(self, stack, folders, nodes=(0, 1, 2), exclude=()):
        super().__init__(stack, nodes)
        start_ns = time.time_ns()
        time.sleep(0.02)  # as Python's start would
        self.gone = {rank: Future() for rank in range(len(nodes))}
        self.mirrors = []
        for rank, machine in enumerate(nodes):
            folder = None
            if nodes.index(machine) == rank:
                paths = MirroredPaths(folders[machine], exclude)
                folder = MirroredFolder(paths, machine, NAMES[: max(nodes) + 1], start_ns)
            self.mirrors.append(Mirror(self.channels[rank], folder, self.gone))
            stack.callback(self.channels[rank].close)
            stack.callback(self.mirrors[-1].close)

    def barrier(self):
        self.run_ranks(lambda rank: self.mirrors[rank].push_to_all())


@pytest.fixture
def folders(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in NAMES:
        (tmp_path / name).mkdir()
    return [tmp_path / name for name in NAMES]


@pytest.fixture
def start(folders):
    with ExitStack() as stack:
        yield lambda **options: Job(stack, folders, **options)


@pytest.mark.parametrize("seed", range(6))
def test_ranks_that_take_turns_see_what_a_shared_disk_would_show(tmp_path, folders, start, monkeypatch, seed):
    monkeypatch.setattr(mirror_module, "_CHUNK_BYTES", 7)
    rng = random.Random(seed)
    shared = tmp_path / "shared"
    shared.mkdir()
    nodes = (0, 0, 1, 2, 2)
    job = start(nodes=nodes)
    for _ in range(12):
        for area in "abc":  # between two barriers, each has one writer
            rank = rng.randrange(len(nodes))
            action = rng.choice(["write", "write", "append", "delete", "rename", "folder"])
            name, text = f"{area}/{rng.randrange(2)}/{rng.randrange(2)}.txt", "0123456789"[rng.randrange(11) :] * 5
            for root in (shared, folders[nodes[rank]]):
                if action in ("write", "append"):
                    old = (root / name).read_text() if action == "append" and (root / name).exists() else ""
                    write(root, name, old + text)
                elif action == "delete":
                    shutil.rmtree((root / name).parent, ignore_errors=True)
                elif action == "folder":
                    (root / name).parent.mkdir(parents=True, exist_ok=True)
                elif (root / area / "0").exists() and not (root / area / "1").exists():
                    (root / area / "0").rename(root / area / "1")
            if rng.random() < 0.5:
                job.mirrors[rank].push_to_main()
        job.barrier()
        assert [content(folder) for folder in folders] == [content(shared)] * 3


def test_the_main_node_names_the_missed_paths_that_it_has_kept_back(folders, start, caplog):
    for name in ("data/meta.pkl", "excluded.txt", "credentials.json", "replaced.log", "deleted.log", "../outside"):
        write(folders[0], name)
    write(folders[0], "settings.yaml", TOKEN)
    job = start(nodes=(0, 1, 1), exclude=["excluded.txt"])
    write(folders[0], "replaced.log", "new")
    write(folders[0], "new.log")
    (folders[0] / "deleted.log").unlink()
    harmless = ["nowhere", "excluded.txt", "credentials.json", "settings.yaml", "../outside"]
    assert not job.mirrors[1].lacks_inputs([*harmless, "replaced.log", "deleted.log", "new.log"])
    assert job.mirrors[1].lacks_inputs(["data"])
    assert job.mirrors[2].lacks_inputs([*harmless, "data/meta.pkl"])
    assert "pc1 has looked for data/meta.pkl, which" in caplog.text
    assert content(folders[1]) == {}


def test_of_two_versions_the_first_machines_stays_everywhere(folders, start, caplog):
    job = start()
    with (folders[0] / "log.txt").open("a", buffering=1) as log:
        log.write("main\n")
        for name, folder in zip(NAMES[1:], folders[1:], strict=True):
            write(folder, "log.txt", f"{name}\n")
            write(folder, "other.txt", name)
            write(folder, "same.txt")
        job.barrier()
        assert [content(folder) for folder in folders] == [
            {"log.txt": "main\n", "other.txt": "pc1", "same.txt": "x"}
        ] * 3
        write(folders[1], "log.txt", "main\npc1\n")
        job.barrier()
        log.write("main again\n")
    assert content(folders[0])["log.txt"] == "main\npc1\nmain again\n"
    assert "main and pc1 have both written log.txt; the version of main stays" in caplog.text
    assert "same.txt" not in caplog.text


def test_a_change_of_the_winning_version_counts_whatever_else_has_lost_to_that(folders):
    main = MirroredFolder(MirroredPaths(folders[0], ()), 0, NAMES, time.time_ns())
    write(folders[0], "log.txt", "main")
    main.scan()
    assert not main.consider(PathChange(name="log.txt", kind="file", size=1, clock={2: 1}), 2)
    assert main.consider(PathChange(name="log.txt", kind="file", size=1, clock={0: 1, 1: 1}), 1)


def test_the_users_files_are_neither_replaced_nor_deleted(folders, start, caplog):
    users = {"train.py": "code", "notes.txt": "notes", "train.py.from-pc1": "mine", ".hidden": "settings"}
    for folder in folders:
        for name, text in users.items():
            write(folder, name, text)
    write(folders[0], "unsent.csv", "data")
    job = start()
    for name in ("train.py", "unsent.csv"):
        write(folders[1], name, "changed")
    write(folders[1], ".hidden", "")
    (folders[1] / "notes.txt").unlink()
    job.barrier()
    beside = {"train.py.from-pc1.from-pc1": "changed", "unsent.csv.from-pc1": "changed"}
    assert content(folders[0]) == users | {"unsent.csv": "data"} | beside
    assert "unsent.csv was here before the job, so pc1's is saved as unsent.csv.from-pc1" in caplog.text


def test_the_next_job_may_replace_a_shard_unless_the_user_has_changed_it(folders):
    for text in ("first", "second"):
        with ExitStack() as stack:
            job = Job(stack, folders, nodes=(0, 1))
            write(folders[1], "shard.pt", text)
            write(folders[1], "edited.txt", text)
            job.barrier()
        write(folders[0], "edited.txt", "by the user")
    assert content(folders[0]) == {"shard.pt": "second", "edited.txt": "by the user", "edited.txt.from-pc1": "second"}


@pytest.mark.parametrize("writer", [0, 1])
def test_secrets_links_and_tools_folders_stay(tmp_path, folders, start, caplog, writer):
    write(tmp_path, "outside/private.txt")
    job = start(exclude=["./cache", "*.tmp"])
    for name in [".env", ".git/config", "a/.git", "credentials.json", "env/pyvenv.cfg", "cache/a", "b.tmp", "id.key"]:
        write(folders[writer], name)
    write(folders[writer], "settings.json", f'{{"token": "{TOKEN}"}}')
    (folders[writer] / "file-link").symlink_to(tmp_path / "outside/private.txt")
    (folders[writer] / "folder-link").symlink_to(tmp_path / "outside")
    write(folders[writer], "a/.metadata")
    job.barrier()
    assert content(folders[1 - writer]) == {"a": False, "a/.metadata": "x"}
    assert f"settings.json on {NAMES[writer]} is not mirrored, because it looks like a secret" in caplog.text


@pytest.mark.parametrize("name", ["../outside/a", "/a", "link/a", "link", ".git/hooks/a", ".env", "a/../../b", "a\n"])
def test_a_receiver_applies_the_rules_itself(tmp_path, folders, name):
    (tmp_path / "outside").mkdir()
    (folders[0] / "link").symlink_to(tmp_path / "outside")
    folder = MirroredFolder(MirroredPaths(folders[0], []), 0, NAMES, time.time_ns())
    before = content(tmp_path)
    for kind in ("file", "folder", "deleted"):
        assert not folder.consider(PathChange(name=name, kind=kind, clock={1: 1}, size=1), 1)
    assert content(tmp_path) == before


def test_between_barriers_only_the_main_node_gets_files(folders, start):
    (folders[0] / "empty").mkdir()
    job = start()
    write(folders[0], "out/model.pt")
    write(folders[1], "shard.pt")
    os.utime(folders[1] / "shard.pt", (5, 5))
    for mirror in job.mirrors:
        mirror.push_if_due()
    assert content(folders[2]) == {"empty": False, "out": False}
    assert (folders[0] / "shard.pt").stat().st_mtime == 5
    job.barrier()
    assert content(folders[2]) == content(folders[0])


def test_a_machine_that_has_exited_is_not_awaited(folders, start):
    job = start()
    job.mirrors[1].close()
    job.gone[1].set_result(None)
    write(folders[0], "model.pt")
    job.mirrors[0].push_to_all()
    assert [content(folder) for folder in folders[1:]] == [{}, {"model.pt": "x"}]


@pytest.mark.parametrize(
    ("limit", "value", "error", "message"),
    [
        ("MAX_FILES", 1, RunError, "more than 1 files"),
        ("MAX_FILE_BYTES", 3, RunError, "a.pt has over 3 B"),
        ("RESERVE_BYTES", 2**62, RuntimeError, "a.pt on pc1 has 4 B, and main has .* free"),
    ],
)
def test_what_exceeds_a_limit_is_an_error(folders, start, monkeypatch, limit, value, error, message):
    monkeypatch.setattr(folder_module, limit, value)
    job = start()
    write(folders[1], "a.pt", "four")
    write(folders[1], "b.pt")
    with pytest.raises(error, match=f"(?s){message}.*--exclude PATH"):
        job.mirrors[1].push_to_all()
    assert content(folders[0]) == {}
