"""The tables of job options, frameworks and presets follow the code. GEARTRAIN_REWRITE_DOCS=1 writes them."""

import dataclasses
import os

import pytest
import typer

from geartrain.cli.app import app
from geartrain.simulator.graph.framework_profiles import list_frameworks, load_framework
from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.runs.predict_options import PredictOptions
from tests.docs.markdown import GENERATED, generated_block, markdown_table
from tests.docs.pages import PAGES, path_of


def job_options():
    flags = {flag.name: flag for flag in typer.main.get_command(app).commands["predict"].params}
    rows = [("`MODEL`", flags["model"].help)]
    for field in dataclasses.fields(PredictOptions):
        if field.name in ("workload", "progress"):
            continue
        flag = flags[field.name]
        rows.append((", ".join(f"`{name}`" for name in (*flag.opts, *flag.secondary_opts)), flag.help))
    return markdown_table(("option", "meaning"), rows)


def frameworks():
    rows = [(f"`{name}`", load_framework(name).source) for name in list_frameworks()]
    return markdown_table(("profile", "describes"), rows)


def presets():
    rows = [(f"`{name}`", f"{preset.num_parameters:,}", preset.source) for name, preset in PRESETS.items()]
    return markdown_table(("workload", "parameters", "source"), rows)


TABLES = {
    "reference/job.md": (job_options, frameworks),
    "reference/workloads.md": (presets,),
}


@pytest.mark.parametrize("page", TABLES)
def test_generated_tables_are_up_to_date(page):
    text, *written_parts = GENERATED.split(PAGES[page])
    for make_table, written in zip(TABLES[page], written_parts, strict=True):
        text += generated_block(make_table()) + written
    if os.environ.get("GEARTRAIN_REWRITE_DOCS"):
        path_of(page).write_text(text, encoding="utf-8")
    else:
        assert text == PAGES[page], "run this test once with GEARTRAIN_REWRITE_DOCS=1"
