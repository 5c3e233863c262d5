"""Generates the parts of the docs that come from the strategy classes and their papers' results.

Generated text stands between `<!-- generated -->` and `<!-- end -->`. The rest of a
page is written by hand. To update the pages, run

    GEARTRAIN_REWRITE_DOCS=1 pytest tests/test_docs.py -k generated_strategy_docs
"""

from collections.abc import Mapping

from geartrain.cli.strategy_description import describe_strategy
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import EFFECT_DESCRIPTIONS
from geartrain.papers.catalog import recorded_papers
from geartrain.papers.result import Reproduction
from geartrain.strategies import STRATEGY_REGISTRY
from tests.docs.markdown import docstring_to_markdown, replace_block

FOLDER = "reference/strategies"
NEW_PAGE = """# `{name}`

```bash
geartrain compare --task digits --cluster ethernet-1g --workers 4 \\
    --strategies ddp,{name}
```

<!-- generated -->
<!-- end -->
"""


def regenerate_pages(pages: Mapping[str, str]) -> dict[str, str]:
    """Return the up-to-date text of every page with a generated part. A new strategy gets a new page."""
    index = f"{FOLDER}/index.md"
    updated = {index: replace_block(pages[index], strategy_index())}
    results = recorded_papers().results
    for name in STRATEGY_REGISTRY:
        page = f"{FOLDER}/{name}.md"
        text = pages.get(page, NEW_PAGE.format(name=name))
        own_results = [result for result in results if name in result.paper.strategies]
        updated[page] = replace_block(text, strategy_sections(name, own_results))
    return updated


def names_with_effect(effect: str) -> list[str]:
    return [name for name, entry in STRATEGY_REGISTRY.items() if entry.kind().effect == effect]


def strategy_index() -> str:
    """Return links to all strategy pages, with one section per effect on learning."""
    parts = []
    for effect, description in EFFECT_DESCRIPTIONS.items():
        links = [f"- [`{name}`]({name}.md): {STRATEGY_REGISTRY[name].summary}" for name in names_with_effect(effect)]
        parts += [f"## {effect.capitalize()}", f"{description.capitalize()}.", "\n".join(links)]
    return "\n\n".join(parts)


def source_path(strategy_class: type) -> str:
    """Return the strategy's module, relative to the repository."""
    return strategy_class.__module__.replace(".", "/") + ".py"


def strategy_sections(name: str, results: list[Reproduction]) -> str:
    """Return the sections of a strategy's page that come from its class and the `results` of its papers."""
    strategy_class = STRATEGY_REGISTRY[name].kind
    strategy = strategy_class()
    info = describe_strategy(strategy)
    types = option_types(strategy_class)
    options = []
    for key, option in info["options"].items():
        options.append(f"- **`{key}`** ({types[key]}; default `{option['value']}`): {option['meaning']}")
    attachable = "yes" if strategy.requirements.attachable else "no"
    support = [
        f"- Effect on learning: [{strategy.effect}](index.md#{strategy.effect})",
        f"- Works in [your own loop](../../train/own-loop.md): {attachable}",
        f"- If a worker fails: {info['lost worker']}",
        f"- With another number of workers: {info['resize']}",
    ]
    papers = [f"- [{result.paper.short_title}](../papers/{result.name}.md)" for result in results]
    when_to_use = docstring_to_markdown(info["when to use"])
    sections = {
        "When to use it": "\n\n".join([when_to_use, "\n".join(support)]),
        "Algorithm": docstring_to_markdown(info["rule"]),
        "Cost": docstring_to_markdown(info["cost"]),
        "Options": "\n".join(options),
        "Papers that study it": "\n".join(papers),
        "Source": f"{info['paper']}.\n\n`gt.{strategy_class.__name__}` is defined in `{source_path(strategy_class)}`.",
    }
    return "\n\n".join(f"## {heading}\n\n{text}" for heading, text in sections.items() if text)
