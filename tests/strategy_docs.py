"""Generates the parts of the docs that come from the strategy classes. A paper's page includes those of its strategies.

Generated text stands between `<!-- generated -->` and `<!-- end -->`. The rest of a
page is written by hand. To update the pages, run

    GEARTRAIN_REWRITE_DOCS=1 pytest tests/test_docs.py -k generated_strategy_docs
"""

import posixpath
from collections.abc import Mapping

from geartrain.cli.strategy_description import describe_strategy
from geartrain.common.parts import part_entry_points
from geartrain.compare.conformance.claims import Claims
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import EFFECT_DESCRIPTIONS, Strategy
from geartrain.papers.catalog import recorded_papers
from geartrain.papers.readme import paper_names
from geartrain.strategies import STRATEGY_REGISTRY
from tests.docs.markdown import docstring_to_markdown, replace_block

FOLDER = "reference/strategies"
SHARED_PAGES = {"hsdp": "fsdp", "zero1": "fsdp", "zero2": "fsdp", "zero3": "fsdp"}
"""The presets that are sections of another strategy's page."""
FLOAT_TOLERANCE = 1e-5
"""The most that another order of floating-point sums needs. A strategy that needs more rounds its gradients."""
NEW_PAGE = """# `{name}`

```bash
geartrain compare --task digits --cluster ethernet-1g --workers 4 \\
    --strategies ddp,{name}
```

<!-- generated -->
<!-- end -->
"""


def page_of(name: str) -> str:
    """Return the page that documents a strategy. That is its paper's if it is defined in a paper's folder."""
    source = part_entry_points("geartrain.strategies").get(name, "")
    if source.startswith("geartrain.papers."):
        paper = source.split(".")[2].replace("_", "-")
        if paper in paper_names():
            return f"reference/papers/{paper}.md"
    return f"{FOLDER}/{SHARED_PAGES.get(name, name)}.md"


def has_own_page(name: str) -> bool:
    return page_of(name) == f"{FOLDER}/{name}.md"


def url_of(name: str, folder: str) -> str:
    """Return the target of a link to a strategy from a page in `folder`."""
    path = posixpath.relpath(page_of(name), folder)
    return path if has_own_page(name) else f"{path}#strategy-{name}"


def regenerate_pages(pages: Mapping[str, str]) -> dict[str, str]:
    """Return the up-to-date text of every page with a generated part. A new strategy gets a new page."""
    index = f"{FOLDER}/index.md"
    updated = {index: replace_block(pages[index], strategy_index())}
    results = recorded_papers().results
    for name in filter(has_own_page, STRATEGY_REGISTRY):
        page = page_of(name)
        parts = [strategy_sections(name, "##")]
        papers = [result for result in results if name in result.paper.strategies]
        if papers:
            links = [f"- [{result.paper.short_title}](../papers/{result.name}.md)" for result in papers]
            parts += ["## Papers that study it", "\n".join(links)]
        parts += included_strategies(page)
        updated[page] = replace_block(pages.get(page, NEW_PAGE.format(name=name)), "\n\n".join(parts))
    return updated


def included_strategies(page: str) -> list[str]:
    """Return the sections of the strategies that `page` documents without being named after them."""
    parts = []
    for name in STRATEGY_REGISTRY:
        if page_of(name) == page and not has_own_page(name):
            parts += [f"## Strategy `{name}`", strategy_sections(name, "###")]
    return parts


def names_with_effect(effect: str) -> list[str]:
    return [name for name, entry in STRATEGY_REGISTRY.items() if entry.kind().effect == effect]


def rounding_caveat(strategy: Strategy) -> str:
    """Return a clause for a strategy that searches take for exact, although it matches `ddp` only roughly, or ""."""
    tolerance = max((claim.tolerance for claim in Claims.of(strategy).equivalences()), default=0)
    if strategy.effect != "exact" or tolerance <= FLOAT_TOLERANCE:
        return ""
    return f"it rounds the gradients, so tests compare its weights with those of `ddp` only within {tolerance:g}"


def effect_text(strategy: Strategy) -> str:
    link = f"[{strategy.effect}](../strategies/index.md#{strategy.effect})"
    if caveat := rounding_caveat(strategy):
        return f"slight; {caveat}. Searches and the leaderboard rank it by time alone, as they do {link} strategies"
    return link


def strategy_index() -> str:
    """Return links to all strategies, with one section per effect on learning."""
    parts = []
    for effect, description in EFFECT_DESCRIPTIONS.items():
        links = []
        for name in names_with_effect(effect):
            entry = STRATEGY_REGISTRY[name]
            caveat = rounding_caveat(entry.kind())
            summary = f"{entry.summary}. It is only nearly exact: {caveat}" if caveat else entry.summary
            links.append(f"- [`{name}`]({url_of(name, FOLDER)}): {summary}")
        parts += [f"## {effect.capitalize()}", f"{description.capitalize()}.", "\n".join(links)]
    return "\n\n".join(parts)


def source_path(strategy_class: type) -> str:
    """Return the strategy's module, relative to the repository."""
    return strategy_class.__module__.replace(".", "/") + ".py"


def strategy_sections(name: str, heading_level: str) -> str:
    """Return the sections that come from a strategy's class."""
    strategy_class = STRATEGY_REGISTRY[name].kind
    strategy = strategy_class()
    info = describe_strategy(strategy)
    types = option_types(strategy_class)
    options = []
    for key, option in info["options"].items():
        options.append(f"- **`{key}`** ({types[key]}; default `{option['value']}`): {option['meaning']}")
    attachable = "yes" if strategy.requirements.attachable else "no"
    support = [
        f"- Effect on learning: {effect_text(strategy)}",
        f"- Works in [your own loop](../../train/own-loop.md): {attachable}",
        f"- If a worker fails: {info['lost worker']}",
        f"- With another number of workers: {info['resize']}",
    ]
    when_to_use = docstring_to_markdown(info["when to use"])
    sections = {
        "Usage": "\n\n".join([when_to_use, "\n".join(support)]),
        "Algorithm": docstring_to_markdown(info["rule"]),
        "Cost": docstring_to_markdown(info["cost"]),
        "Options": "\n".join(options),
        "Source": f"{info['paper']}.\n\n`gt.{strategy_class.__name__}` is defined in `{source_path(strategy_class)}`.",
    }
    return "\n\n".join(f"{heading_level} {heading}\n\n{text}" for heading, text in sections.items() if text)
