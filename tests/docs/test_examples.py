"""Runs every command and Python example of README.md and docs/, page by page.

To replace the output that a page shows by what its examples print now, run

    GEARTRAIN_REWRITE_DOCS=1 pytest tests/docs -k start/train.md
"""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import torch
import typer

from geartrain.cli.app import app
from geartrain.papers.readme import paper_names, read_readme
from tests.docs.claims import CLAIMS
from tests.docs.inputs import INPUTS
from tests.docs.pages import BLOCK, PAGES, ROOT, Example, find_examples
from tests.docs.runner import PageRunner

EXAMPLES = {page: list(find_examples(text)) for page, text in PAGES.items()}
FILES = [example for examples in EXAMPLES.values() for example in examples if example.kind == "file"]

# The page, how the command or the file's name begins, and why it does not run here.
EXCEPTIONS = [
    ("README.md", "make ", "installs packages, and runs these tests"),
    ("README.md", "pip ", "installs packages; see tests/test_wheel.py"),
    ("README.md", "geartrain compare", "research/lesson.md runs it"),
    ("index.md", "", "needs two nodes; test_chat_page.py runs such a job"),
    (
        "README.md",
        ("geartrain invite", "geartrain join", "geartrain run", "geartrain train"),
        "needs several nodes; test_chat_page.py and tests/pool run such jobs",
    ),
    ("start/install.md", ("python3 -m venv", ". .venv", "pip ", "uv "), "installs packages; see tests/test_wheel.py"),
    (
        "train/clusters.md",
        (
            "doctor.sh",
            "torchrun.sh",
            "elastic.sh",
            "compare.sbatch",
            "train.sbatch",
            "compare.yaml",
            "on_ray.py",
            "elastic_ray.py",
        ),
        "tests/runtime/launch/test_cluster_page.py runs it on several nodes",
    ),
    (
        "research/compare.md",
        ("ray ", "compare_on_ray.py", "python compare_on_ray.py"),
        "tests/compare/test_executor.py runs it on a Ray cluster",
    ),
    ("research/federated.md", "flower_clients.py", "downloads MNIST; test_federated_page.py runs it on other images"),
    ("train/item-encoders.md", "pretrained_text.py", "downloads a model; test_item_encoder.py loads one from a folder"),
    ("train/own-loop.md", "loop_without_loader.py", "a fragment; tests/trainer/example_loops.py has such a loop"),
    ("start/chat.md", "", "needs two nodes; test_chat_page.py runs it"),
    ("train/elastic.md", "", "needs several nodes; test_elastic_page.py runs it"),
    ("train/operations.md", "", "needs Docker and systemd; test_elastic_page.py runs its commands without them"),
    ("train/fixed-jobs.md", "", "needs several machines; tests/pool/fixed/ runs such commands"),
    ("research/compare.md", "geartrain compare --pool", "needs several machines; tests/pool/fixed/ runs it"),
    ("train/torchrun-programs.md", "", "needs several machines; tests/pool/programs/ runs such commands"),
    ("reference/security.md", "join_as_trainer.sh", "creates an account"),
    ("train/large-models.md", "geartrain train --pool", "needs three machines with GPUs, and downloads a model"),
    ("train/clusters.md", "slow_link.sh", "tests/trainer/run/test_slow_link.py runs it, and counts its bytes"),
    ("reference/papers.md", "geartrain reproduce stanza", "tests/papers/test_experiments.py runs it"),
    ("reference/papers/gen-async.md", "geartrain reproduce", "tests/papers/test_experiments.py runs it"),
    ("reference/papers.md", "python -m", "rewrites a record; test_scale_model.py repeats its runs"),
    ("reference/leaderboard.md", "python -m", "rewrites records; test_leaderboard.py runs it on a copy"),
]

QUICK_PAGES = ["start/install.md"]
EXTENDED_PAGES = [
    "README.md",
    "start/train.md",
    "research/notebooks.md",
    "research/write-a-strategy.md",
    "research/lesson.md",
]
"""All other pages run in `make soak`."""


def is_exception(page, example):
    if page.startswith("reference/papers/") and example.name.startswith("geartrain train --pool"):
        return True  # It needs several nodes; tests/pool/fixed/test_strategies.py trains each strategy on them.
    return any(page == listed and example.name.startswith(start) for listed, start, _ in EXCEPTIONS)


def examples_to_run(page):
    return [example for example in EXAMPLES[page] if example.kind != "file" and not is_exception(page, example)]


def marks_of(page):
    marks = []
    if page in EXTENDED_PAGES:
        marks.append(pytest.mark.extended)
    elif page not in QUICK_PAGES:
        marks.append(pytest.mark.slow)
    if any("--engine emulated" in example.source for example in EXAMPLES[page]):
        marks.append(pytest.mark.emu)
    return marks


@pytest.fixture
def reader_folder(workdir, monkeypatch):
    """A current folder with examples/ and the files of all pages, and PyTorch's default settings."""
    shutil.copytree(ROOT / "examples", workdir / "examples")  # a copy, so that printed paths are relative
    for file in FILES:
        (workdir / file.title).write_text(file.source, encoding="utf-8")
    monkeypatch.syspath_prepend(workdir)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    torch.manual_seed(0)
    # Filling fresh memory, which the other tests ask for, is one more operation that the simulated clock would count.
    torch.use_deterministic_algorithms(False)
    yield
    torch.use_deterministic_algorithms(True)
    for file in FILES:
        sys.modules.pop(file.title.removesuffix(".py"), None)


@pytest.mark.multi
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("page", [pytest.param(page, marks=marks_of(page)) for page in PAGES if examples_to_run(page)])
def test_page(page, reader_folder, request, capsys):
    if page in INPUTS:
        INPUTS[page](request)
    runner = PageRunner(page, capsys)
    failures = []
    for example in examples_to_run(page):
        try:
            runner.run(example)
        except Exception as error:
            error.add_note(f"in the example: {example.source}")
            failures.append(error)
    if failures:
        raise ExceptionGroup(f"examples of {page} failed", failures)
    if page in CLAIMS:
        CLAIMS[page](runner)


def test_every_file_is_used_by_an_example_of_its_page():
    assert len({file.title for file in FILES}) == len(FILES), "the pages share one folder"
    for page, examples in EXAMPLES.items():
        for file in examples:
            if file.kind == "file" and not is_exception(page, file):
                assert any(file.title in example.source for example in examples_to_run(page)), (page, file.title)


def test_tables_name_only_pages_and_examples_that_exist():
    for page in (*INPUTS, *CLAIMS, *QUICK_PAGES, *EXTENDED_PAGES):
        assert examples_to_run(page), page
    for page, start, _ in EXCEPTIONS:
        assert any(example.name.startswith(start) for example in EXAMPLES[page]), (page, start)


def test_the_readme_shows_what_other_pages_run():
    (comparison,) = (example for example in EXAMPLES["README.md"] if "compare" in example.words)
    assert comparison.words in [example.words for example in examples_to_run("research/lesson.md")]

    (loop,) = (file.source for file in FILES if file.title == "loop.py")
    loop_lines = [line.partition("  #")[0] for line in loop.splitlines()]
    (diff,) = (body for language, _, body in BLOCK.findall(PAGES["README.md"]) if language == "diff")
    new_lines = [line[1:] for line in diff.splitlines() if line.startswith(("+", " "))]
    assert [line for line in loop_lines if line in new_lines] == new_lines
    assert sum(line.startswith("+") for line in diff.splitlines()) == 5 + loop.count("# optional")


def test_the_search_page_shows_the_example_files(reader_folder):
    for name in ("my_task.py", "cluster.toml"):
        assert Path("examples", name).read_text().endswith(Path(name).read_text())


def test_commands_parse_and_python_compiles(reader_folder):
    """Covers the exceptions, and the pages that only `make soak` runs."""
    group = typer.main.get_command(app)
    for page, examples in EXAMPLES.items():
        for example in examples:
            if example.kind == "cell" or example.title.endswith(".py"):
                compile(example.source, page, "exec")
            elif re.match(r"geartrain \w", example.source):
                name, command, arguments = group.resolve_command(typer.Context(group), example.words[1:])
                command.make_context(name, arguments)


@pytest.mark.parametrize("name", paper_names())
def test_paper_has_a_command_that_uses_its_method_and_runs_in_the_soak(name):
    page = f"reference/papers/{name}.md"
    words = {word.partition(":")[0] for example in examples_to_run(page) for word in example.words}
    assert "geartrain" in words
    strategies = read_readme(name).paper.strategies
    if strategies:
        assert words.intersection(strategies)
    assert marks_of(page) == [pytest.mark.slow]


def test_examples_are_found_in_order():
    text = "```console\n$ a \\\n  b\n1\n$ c\n```\n- ok\n  ```bash\n  d\n  ```\n```python\n2\n```\n\n```\n2\n```\n"
    assert list(find_examples(text)) == [
        Example("command", "a b", "1\n"),
        Example("command", "c"),
        Example("command", "d"),
        Example("cell", "2\n", "2\n"),
    ]


@pytest.mark.parametrize("block", ["\nx = 1", "sh\nls", "text\ngeartrain list", 'python linenums="1"\nx = 1'])
def test_block_that_may_hide_an_example_is_an_error(block):
    with pytest.raises(ValueError, match=r"block|fence"):
        list(find_examples(f"```{block}\n```\n"))


@pytest.mark.parametrize("example", [Example("command", "geartrain nothing"), Example("cell", "1 + 1", "3\n")])
def test_wrong_example_fails(example, capsys, monkeypatch):
    monkeypatch.delenv("GEARTRAIN_REWRITE_DOCS", raising=False)
    with pytest.raises(AssertionError):
        PageRunner("README.md", capsys).run(example)
