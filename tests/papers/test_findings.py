"""Each page says in one sentence what we found, with figures from the record, and offers what the experiment runs."""

import re
from dataclasses import replace

import pytest

from geartrain.papers.catalog import recorded_result
from geartrain.papers.readme import paper_names, read_readme
from geartrain.papers.shared.estimates import ratio
from geartrain.strategies import STRATEGY_REGISTRY
from tests import paper_docs, strategy_docs
from tests.docs.pages import find_examples
from tests.paper_findings import PLACEHOLDER, fill_in_figures

TYPED_FIGURE = re.compile(r"\d\.\d|\d ?(x\b|%|times)")


@pytest.mark.parametrize("name", paper_names())
def test_finding_is_one_sentence_whose_figures_come_from_the_record(name):
    words, num_figures = PLACEHOLDER.subn("some", read_readme(name).finding)
    assert num_figures and not TYPED_FIGURE.search(words)
    assert re.fullmatch(r"[A-Z][^.{}]+\.", words) and len(words.split()) <= 50


@pytest.mark.parametrize("name", paper_names())
def test_finding_follows_the_claim_at_the_top_of_the_page(name):
    result = recorded_result(name)
    paragraphs = paper_docs.paper_page(result).partition("\n## ")[0].split("\n\n")
    assert result.paper.claim in paragraphs[paragraphs.index(paper_docs.finding(result)) - 1]


@pytest.mark.parametrize("name", paper_names())
def test_try_it_trains_only_strategies_of_the_experiment(name):
    """The test of the short form checks which those are."""
    readme = read_readme(name)
    offered = set(re.findall(r"--strategy[\s\\]+(\w+)", readme.example))
    assert offered <= set(readme.paper.strategies) - set(readme.untested_strategies)


def test_figures_follow_the_record():
    result = recorded_result("stanza")
    sentence = "{ours}, {baseline}, {result: smallest}, {cell: VGG-16 | Stanza [ms]}, {measured: DDP}"
    assert fill_in_figures(sentence, result) == "21 times, 7.6 times, 4.48 times, 437, 8.29 times"
    changed = replace(result, findings=replace(result.findings, headline=ratio("speedup", 0.5)))
    assert fill_in_figures("{ours}", changed) == "0.5 times"


@pytest.mark.parametrize(
    "placeholder",
    ["{theirs}", "{result}", "{result: median}", "{result: speedup}", "{cell: VGG-16 | TPU}", "{measured: FSDP}"],
)
def test_a_missing_or_ambiguous_figure_is_an_error(placeholder):
    with pytest.raises(ValueError, match=r"spp: .* matches [02] figures"):
        fill_in_figures(placeholder, recorded_result("spp"))


def test_only_a_strategy_that_rounds_gradients_is_called_nearly_exact():
    rounding = [name for name, entry in STRATEGY_REGISTRY.items() if strategy_docs.rounding_caveat(entry.kind())]
    assert rounding == ["switchml"]
    assert "Effect on learning: slight; it rounds" in paper_docs.paper_page(recorded_result("switchml"))


def test_kaldis_exact_row_pays_for_its_all_reduce():
    result = recorded_result("kaldi-ng-sgd")
    alone, exact = (float(fill_in_figures(f"{{cell: {row} | step [ms]}}", result)) for row in ("1 job", "exact"))
    ring_milliseconds = 2 * 3 / 4 * 14e6 * 32 / 1e9 * 1e3  # four jobs, 14 million weights, 1 Gbit/s
    assert ring_milliseconds < exact < alone + 1.1 * ring_milliseconds


@pytest.mark.parametrize("name", paper_names())
def test_a_paper_with_a_strategy_shows_its_command_for_a_pool(name):
    result = recorded_result(name)
    examples = find_examples(paper_docs.paper_page(result))
    commands = [example.words for example in examples if example.source.startswith("geartrain train --pool")]
    shown = {words[words.index("--strategy") + 1].partition(":")[0] for words in commands}
    assert shown <= set(result.paper.strategies) and bool(shown) == bool(result.paper.strategies)
    assert not {"--workers", "--engine", "--cluster"} & {word for words in commands for word in words}
