"""Runs the examples of docs/train/elastic.md and operations.md, with loopback in place of their addresses."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, find_examples
from tests.elastic.test_status import summarize
from tests.pool.machines import Machines

PAGE = PAGES["train/elastic.md"]
FILES = {example.title: example.source for example in find_examples(PAGE + PAGES["train/operations.md"])}


def arguments_of(title):
    """Return the arguments of the `geartrain` command in a script or a unit file."""
    command = re.search(r"geartrain ((?:serve|invite|join|run|train|status)\b.*)", FILES[title].replace("\\\n", " "))[1]
    return shlex.split(re.sub(r"gt1-\S+", "invite.txt", command.replace("vm.example.org:4333", "127.0.0.1:0")))


def test_page_shows_the_real_layout_of_the_status():
    assert str(summarize()) in PAGE


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.parametrize("node_file", ["join.sh", "docker_join.sh", "geartrain_join.service", "node.sh"])
def test_commands_of_a_deployment_finish_a_job(tmp_path, node_file):
    with Machines(tmp_path) as machines:
        machines.start("vm", *arguments_of("geartrain_server.service")).wait_for("Serving")
        for name, title in (("desktop", "invite_launcher.sh"), ("laptop", "invite.sh")):
            invite = machines.run("vm", *arguments_of(title)).invite
            Path(machines.folder(name), "invite.txt").write_text(invite)
            shutil.copytree(ROOT / "examples", machines.folder(name) / "examples")
        machines.start("desktop", *arguments_of("join.sh")).wait_for("Connected")
        machines.start("laptop", *arguments_of(node_file))
        train = ["geartrain", "train", "--task", "examples/my_task.py:task", "--steps", "20", "--out", "runs/mine"]
        assert "has joined" in machines.run("desktop", "run", "--min-nodes", "2", *train).output
        machines.run("desktop", *arguments_of("status.sh"))
