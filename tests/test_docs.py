"""The pages: links lead somewhere, commands exist, nothing is missing. tests/docs/ runs their examples.

With GEARTRAIN_REWRITE_DOCS=1 the generated pages are written anew.
"""

import ast
import dataclasses
import inspect
import itertools
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import typer

import geartrain
from geartrain.cli.app import app
from geartrain.cli.catalog import describe_registered, split_into_files
from geartrain.common import errors
from geartrain.core import strategy_api
from geartrain.reports.glossary import TERMS
from geartrain.simulator.cluster import list_presets, load_cluster
from geartrain.simulator.models.presets import PRESETS
from geartrain.strategies import STRATEGY_REGISTRY, parse_list
from geartrain.tasks.registry import TASKS
from tests import paper_docs, strategy_docs
from tests.docs import listings, package_picture, word_count
from tests.docs.pages import BLOCK, DOCS, PAGES, ROOT, path_of

EXAMPLES = sorted((ROOT / "examples" / "clusters").glob("*.toml"))

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
REPOSITORY_PATH = re.compile(r"`(?:python )?((?:geartrain|tests|benchmarks|examples)/[\w/-]+(?:\.py|\.toml|/))[` ]")


def prose(text):
    return BLOCK.sub("", text)


def anchors(text):
    titles = re.findall(r"^#+ (.*)$", prose(text), re.MULTILINE)
    return {re.sub(r"[\s-]+", "-", re.sub(r"[^\w\s-]", "", title.lower()).strip()) for title in titles}


def commands(text):
    """Every command of geartrain in blocks and in running text, as lists of words after `geartrain`."""
    lines = [
        line.removeprefix("$ ")
        for _, title, body in BLOCK.findall(text)
        if not title
        for line in body.replace("\\\n", " ").splitlines()
    ]
    lines += re.findall(r"`(geartrain [^`]+)`", prose(text).replace("\n", " "))
    return [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("geartrain ")]


@pytest.mark.parametrize("page", PAGES)
def test_links_resolve_and_images_are_small(page):
    for target in LINK.findall(prose(PAGES[page])):
        if target.startswith("https://"):
            continue
        name, _, anchor = target.partition("#")
        path = path_of(page).parent / name if name else path_of(page)
        assert path.exists(), target
        assert not anchor or anchor in anchors(path.read_text(encoding="utf-8")), target
        assert path.suffix != ".png" or path.stat().st_size < 200_000, target


def test_commands_and_their_flags_exist(workdir):
    for _, title, body in BLOCK.findall("".join(PAGES.values())):
        if title:
            (workdir / title).write_text(body)
    group = typer.main.get_command(app)
    clusters = {*presets(), "lab.toml", *(path.name for path in workdir.glob("*.toml"))}
    for words in [words for text in PAGES.values() for words in commands(text)]:
        if words[0].startswith("-"):
            continue
        assert words[0] in group.commands, words
        known = {flag for param in group.commands[words[0]].params for flag in (*param.opts, *param.secondary_opts)} | {
            "--help"
        }
        ours = words[: next((i for i, word in enumerate(words) if word.endswith(".py") or word == "--"), len(words))]
        assert {word for word in ours if word.startswith("--")} <= known, words
        given = dict(itertools.pairwise(ours))
        assert parse_list(given.get("--strategies", given.get("--strategy", "single")))
        for cluster in given.get("--cluster", "local").split(","):
            assert (ROOT / cluster).is_file() if "/" in cluster else cluster in clusters, words
        scripts = [word for word in words if word.startswith("examples/") and word.endswith(".py")]
        assert all((ROOT / script).exists() for script in scripts), words


def presets():
    return [preset.name for preset in list_presets()]


def test_every_error_has_a_heading():
    classes = [
        name for name, value in vars(errors).items() if inspect.isclass(value) and value.__module__ == errors.__name__
    ]
    titles = re.findall(r"^##+ (\w+)$", PAGES["reference/errors.md"], re.MULTILINE)
    assert sorted(classes) == sorted(titles)


def assert_up_to_date(path, text):
    if os.environ.get("GEARTRAIN_REWRITE_DOCS"):
        path.write_text(text, encoding="utf-8")
    assert text == path.read_text(encoding="utf-8"), f"{path.name}: run this test once with GEARTRAIN_REWRITE_DOCS=1"


def test_generated_strategy_docs_are_up_to_date():
    for page, text in (strategy_docs.regenerate_pages(PAGES) | listings.regenerate_pages(PAGES)).items():
        assert_up_to_date(path_of(page), text)


def test_generated_strategy_docs_of_the_command_line_are_up_to_date():
    for path, text in split_into_files(describe_registered()).items():
        assert_up_to_date(path, text)


def test_every_strategy_and_option_is_documented():
    own_pages = set(filter(strategy_docs.has_own_page, STRATEGY_REGISTRY))
    assert {path.stem for path in (DOCS / strategy_docs.FOLDER).glob("*.md")} == {"index", *own_pages}
    for name, entry in STRATEGY_REGISTRY.items():
        definition = f"`gt.{entry.kind.__name__}` is defined in"
        (page,) = (page for page, text in PAGES.items() if definition in text)
        assert page == strategy_docs.page_of(name)
        for option in dataclasses.fields(entry.kind):
            assert f"- **`{option.name}`**" in PAGES[page], (name, option.name)


def test_generated_pages_of_papers_are_up_to_date():
    for page, text in paper_docs.generate_pages().items():
        assert_up_to_date(path_of(page), text)


def test_generated_picture_of_the_packages_follows_the_import_contract():
    assert_up_to_date(package_picture.PATH, package_picture.draw())


def test_the_docs_stay_short():
    counts = word_count.words_by_page()
    assert len(counts) <= 120
    assert sum(counts.values()) <= 40_000
    assert counts["explanation/architecture.md"] <= 1_500  # ten minutes of reading


def test_every_paper_has_a_figure_and_every_figure_a_record():
    marked = {name for text in PAGES.values() for name in re.findall(r"<!-- figure: (\S+) -->", text)}
    assert marked == {result.name for result in geartrain.recorded_papers().results}


def test_files_named_in_the_docs_exist():
    named = [(page, path) for page, text in PAGES.items() for path in REPOSITORY_PATH.findall(text)]
    assert not [(page, path) for page, path in named if not (ROOT / path).exists()]


def test_every_task_and_workload_is_documented():
    assert set(TASKS) <= set(re.findall(r"`([\w-]+)`", PAGES["reference/tasks.md"]))
    rows = re.findall(r"^\| (`[^|]*) \| ([\d,]+) \|", PAGES["reference/workloads.md"], re.MULTILINE)
    found = {name: count for names, count in rows for name in re.findall(r"`([\w.-]+)`", names)}
    assert found == {name: f"{preset.num_parameters:,}" for name, preset in PRESETS.items()}


def test_every_preset_is_documented():
    assert set(presets()) <= set(re.findall(r"`([\w-]+)`", PAGES["reference/clusters.md"]))


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_example_clusters_load_and_are_documented(path):
    assert load_cluster(path).name == path.stem
    assert f"`examples/clusters/{path.name}`" in PAGES["reference/clusters.md"]


def test_cluster_snippets_match_example_files():
    blocks = BLOCK.findall(PAGES["research/describe-a-cluster.md"])
    snippets = [body for language, title, body in blocks if language == "toml" and not title]
    texts = [path.read_text(encoding="utf-8") for path in EXAMPLES]
    assert snippets and all(any(snippet in text for text in texts) for snippet in snippets)


def test_architecture_paths_exist():
    for path in re.findall(r"`([\w/]+(?:/|\.py))`", PAGES["explanation/architecture.md"]):
        assert (ROOT / "geartrain" / path).exists() or (ROOT / path).exists(), path


PRINT_STACK_OF_STEP = """
import traceback
import torch
import geartrain as gt

def loss(model, batch):
    files = [frame.filename for frame in traceback.extract_stack()]
    if any(file.endswith("training_step.py") for file in files):
        print(*files, sep="\\n")
    return model(batch).square().mean()

task = gt.Task(
    model=lambda: torch.nn.Linear(2, 1),
    train_data=list(torch.ones(8, 2)),
    loss=loss,
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
)
gt.train(task, strategy="ddp", steps=1, batch=4, progress=False)
"""


@pytest.mark.extended
@pytest.mark.multi
def test_architecture_names_every_file_from_train_to_the_loss(workdir):
    Path("train.py").write_text(PRINT_STACK_OF_STEP)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=1", "train.py"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    on_stack = set(re.findall(f"^{re.escape(str(ROOT))}/geartrain/(.*)", output, flags=re.MULTILINE))
    assert "trainer/train.py" in on_stack
    assert on_stack <= set(re.findall(r"`([\w/]+\.py)`", PAGES["explanation/architecture.md"]))


def test_navigation_lists_every_page():
    listed = re.findall(
        r"^ +- (?:.*: )?([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"), re.MULTILINE
    )
    behind_an_index = {page for page in PAGES if re.match(r"reference/\w+/(?!index)", page)}
    behind_an_index -= {f"reference/papers/{name}.md" for name in paper_docs.TITLE_PAPERS}
    assert sorted(listed) == sorted(PAGES.keys() - {*word_count.OFF_THE_SITE, *behind_an_index})


def test_glossary_matches_report_hints():
    rows = dict(re.findall(r"^\| ([^|]+) \| ([^|]+) \|$", PAGES["reference/glossary.md"], re.MULTILINE))
    assert {word: rows.get(word) for word in TERMS} == TERMS


def documented_names():
    """Return the dotted names in the API reference."""
    listed = set(re.findall(r"^::: (\S+)$", PAGES["reference/api.md"], re.MULTILINE))
    return listed | {f"{strategy_api.__name__}.{name}" for name in strategy_api.__all__}


def imported_names(source):
    """Yield the dotted names that `source` imports or accesses as `gt.NAME`."""
    for statement in re.findall(r"^[ >]*((?:from|import) geartrain[^(\n]*(?:\([^)]*\))?)", source, re.MULTILINE):
        node = ast.parse(statement).body[0]
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from (prefix + alias.name for alias in node.names)
    yield from (f"geartrain.{name}" for name in re.findall(r"\bgt\.(\w+)", source))


def test_api_reference_lists_every_public_name():
    assert {f"geartrain.{name}" for name in geartrain.__all__ if not name.startswith("_")} <= documented_names()


def test_docs_and_examples_import_only_documented_names():
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "examples").rglob("*.py")]
    for path in [ROOT / "README.md", *DOCS.rglob("*.md")]:
        sources += [body for _, _, body in BLOCK.findall(path.read_text(encoding="utf-8"))]
    imported = {name for source in sources for name in imported_names(source)}
    assert imported - documented_names() == {"geartrain"}
