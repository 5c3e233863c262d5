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
from benchmarks.common.nats_cluster import NatsCluster
from geartrain.elastic.client import Client
from geartrain.elastic.credentials import SERVER_NAME
from geartrain.elastic.observer import JobObserver
from tests.docs.pages import PAGES, ROOT, find_examples
from tests.elastic.test_status import RECORD, summarize, write_record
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
        for name in ("a", "b"):
            shutil.copytree(ROOT / "examples", Path(name, "examples"))
            Path(name, "job").mkdir()
            shutil.copy("job/invite", Path(name, "job"))
            nodes.append(start(command_of("node.sh"), cwd=name))

        observer = stack.enter_context(closing(JobObserver(gt.Invite.load("job/invite"))))
        while (status := observer.read()).speedup is None:
            assert [node.poll() for node in nodes] == [None, None]
            time.sleep(0.1)
        assert sum(node.share for node in status.nodes) == pytest.approx(1)
        assert [node.wait() for node in nodes] == [0, 0]
        assert b"finished" in subprocess.check_output(command_of("status.sh"))


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("server_file", "node_file"),
    [
        ("serve_lan.sh", "node.sh"),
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
            subprocess.run(command_of(node_file), check=True)
            assert gt.status("job/invite").step == 500
        finally:
            server.kill()


@pytest.mark.extended
@pytest.mark.multi
def test_invite_and_permissions_for_an_existing_cluster(workdir, monkeypatch):
    require_nats_server()
    monkeypatch.setenv("NATS_PASSWORD", f"secret{os.urandom(8).hex()}")
    cluster = NatsCluster(workdir, 3)
    for config in workdir.glob("*.conf"):
        config.write_text(re.sub("authorization .*", FILES["nats_users.conf"], config.read_text()))
    Path("ca.pem").write_text(cluster.invite.ca)
    source = FILES["make_invite.py"].replace("nats.example.org", SERVER_NAME)
    for name, address in zip("abc", cluster.invite.servers, strict=True):
        source = source.replace(f"{name}.example.org:4222", address)
    exec(source, {})

    with cluster, closing(Client(gt.Invite.load("invite"), "node")) as node:
        write_record(node, RECORD.replace(is_finished=True))
        assert gt.status("invite").step == RECORD.step
    assert not [log for log in workdir.glob("*.log") if "Violation" in log.read_text()]
