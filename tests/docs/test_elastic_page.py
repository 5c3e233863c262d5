"""Runs the examples of docs/train/elastic.md and operations.md, with loopback in place of their addresses."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import geartrain as gt
from geartrain.elastic.observer import JobObserver
from tests.docs.pages import PAGES, ROOT, find_examples
from tests.elastic.test_status import summarize
from tests.job_server import require_nats_server

PAGE = PAGES["train/elastic.md"]
FILES = {example.title: example.source for example in find_examples(PAGE + PAGES["train/operations.md"])}


def command_of(title):
    """Return the `geartrain` command of a script or a unit file."""
    command = re.search(r"geartrain (serve|train|status) .*", FILES[title].replace("\\\n", " "))[0]
    command = re.sub(r"\S+:4222", "127.0.0.1:0", command)
    return [sys.executable, "-m", *shlex.split(command)]


def test_page_shows_the_real_layout_of_the_status():
    assert str(summarize()) in PAGE


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_two_nodes_finish_the_job(workdir):
    require_nats_server()
    with ExitStack() as stack:

        def start(command, **options):
            process = stack.enter_context(subprocess.Popen(command, **options))
            stack.callback(process.kill)
            return process

        server = start([*command_of("serve.sh"), "--min-nodes", "2"], stdout=subprocess.PIPE)
        assert server.stdout.readline()
        nodes = []
        for name in ("main", "node"):
            shutil.copytree(ROOT / "examples", Path(name, "examples"))
            Path(name, "job").mkdir()
            shutil.copy("job/invite", Path(name, "job"))
            nodes.append(start(command_of(f"{name}.sh"), cwd=name))

        observer = stack.enter_context(closing(JobObserver(gt.Invite.load("job/invite"))))
        while (status := observer.read()).speedup is None:
            assert [node.poll() for node in nodes] == [None, None]
            time.sleep(0.1)
        assert sum(node.share for node in status.nodes) == pytest.approx(1)
        assert [node.wait() for node in nodes] == [0, 0]
        assert observer.read().state == "finished"
        subprocess.run(command_of("status.sh"), check=True)


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("server_file", "node_file"),
    [
        ("serve_lan.sh", "main.sh"),
        ("docker_server.sh", "docker_node.sh"),
        ("geartrain_server.service", "geartrain_node.service"),
    ],
)
def test_commands_of_a_deployment_finish_the_job(workdir, server_file, node_file):
    require_nats_server()
    shutil.copytree(ROOT / "examples", "examples")
    with subprocess.Popen(command_of(server_file), stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline()
            with closing(JobObserver(gt.Invite.load("job/invite"))) as observer:
                subprocess.run(command_of(node_file), check=True, env={**os.environ, "GEARTRAIN_MAIN": "1"})
                assert observer.read().step == 500
        finally:
            server.kill()
