"""Generates the lists of errors, tasks, clusters and attachable strategies from the code."""

import dataclasses
import inspect
from collections.abc import Mapping

from geartrain.cli.strategy_description import _collect_option_docs, _split_docstring
from geartrain.common import errors
from geartrain.simulator.cluster import device, injected_faults, list_presets, load_cluster, overrides, spec
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.tasks.registry import TASKS
from tests.docs.markdown import docstring_to_markdown, markdown_table, replace_block
from tests.docs.pages import ROOT
from tests.strategy_docs import url_of

CLUSTER_TABLES = {
    "Top level": spec.Cluster,
    "`[[nodes]]`": spec.NodeGroup,
    "`[nodes.device]`": device.Device,
    "`[nodes.host]`": spec.Host,
    "`[topology]` of kind `star`": spec.Star,
    "`[topology]` of kind `two_level`": spec.TwoLevelTopology,
    "`[topology]` of kind `matrix`": spec.Matrix,
    "`[topology.link]`": spec.LinkSpec,
    "`[topology.link.transport]`": spec.Transport,
    "`[collectives]`": spec.CollectivesConfig,
    "`[[overrides.nodes]]`": overrides.NodeOverride,
    "`[[overrides.links]]`": overrides.LinkOverride,
    "`[[overrides.pairs]]`": overrides.PairOverride,
    "`[[events]]`": injected_faults.InjectedFault,
    "`[recovery]`": injected_faults.RecoveryTimes,
}


def regenerate_pages(pages: Mapping[str, str]) -> dict[str, str]:
    """Return the up-to-date text of the pages with these lists."""
    contents = {
        "reference/errors.md": list_errors(),
        "reference/tasks.md": list_tasks(),
        "reference/clusters.md": list_clusters(),
        "train/own-loop.md": list_attachable_strategies(),
    }
    return {page: replace_block(pages[page], content) for page, content in contents.items()}


def describe_class(kind: type) -> str:
    paragraphs, _ = _split_docstring(kind)
    return docstring_to_markdown("\n\n".join(paragraphs)).replace("<name>", "NAME")


def describe_options(kind: type, defaults: Mapping[str, object]) -> str:
    """Return a list of options with their meaning, and their default if it is a plain value."""
    meanings = _collect_option_docs(kind)
    lines = []
    for name, default in defaults.items():
        line = f"- **`{name}`**"
        if isinstance(default, int | float | str) and default != "":
            line += f" (default `{str(default).lower()}`)"
        if name in meanings:
            line += f": {meanings[name]}"
        lines.append(line)
    return "\n".join(lines)


def list_errors() -> str:
    parts = []
    for name, kind in vars(errors).items():
        if inspect.isclass(kind) and issubclass(kind, errors.GeartrainError):
            parts += [f"## {name}", f"{describe_class(kind)} Its base class is `{kind.__bases__[0].__name__}`."]
    return "\n\n".join(parts)


def list_tasks() -> str:
    parts = []
    for name, kind in sorted(TASKS.items()):
        parts += [f"## `{name}`", describe_class(kind)]
        if dataclasses.is_dataclass(kind):
            parts.append(describe_options(kind, {field.name: field.default for field in dataclasses.fields(kind)}))
    return "\n\n".join(filter(None, parts))


def list_clusters() -> str:
    presets = [[f"`{preset.name}`", preset.summary] for preset in list_presets() if preset.name != "local"]
    presets.append(["`local`", "this machine"])  # its summary depends on the machine
    examples = []
    for path in sorted((ROOT / "examples/clusters").glob("*.toml")):
        examples.append(f"- `examples/clusters/{path.name}`: {load_cluster(path).summary}")
    parts = ["## Presets", markdown_table(["preset", "machines and network"], presets)]
    parts += ["## Example files", "\n".join(examples), "## Keys of a cluster file"]
    for heading, kind in CLUSTER_TABLES.items():
        defaults = {name: None for name in kind.model_fields}  # the docstrings give them with their units
        parts += [f"### {heading}", describe_class(kind), describe_options(kind, defaults)]
    return "\n\n".join(parts)


def list_attachable_strategies() -> str:
    links = []
    for name, entry in sorted(STRATEGY_REGISTRY.items()):
        if entry.kind().requirements.attachable:
            links.append(f"[`gt.{entry.kind.__name__}`]({url_of(name, 'train')})")
    return ",\n".join(links) + "."
