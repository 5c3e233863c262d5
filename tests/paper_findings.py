"""Fills the figures of a paper's record into the sentence of its README that says what we found.

    {ours}, {baseline}         the headline, and its nearest simple baseline
    {result: WORDS}            the other result whose name has these words
    {cell: ROW | COLUMN}       a cell of one of the tables, without the range over the seeds
    {measured: LABEL}          a method's speedup in the scale model

So a new record changes the sentence's figures, and one that lacks a figure fails.
"""

import re

from geartrain.papers.result import Reproduction

PLACEHOLDER = re.compile(r"\{(\w+)(?:: ([^}]+))?\}")


def fill_in_figures(sentence: str, result: Reproduction) -> str:
    def figure(placeholder: re.Match) -> str:
        texts = matching_figures(result, *placeholder.groups())
        if len(texts) != 1:
            raise ValueError(f"{result.name}: {placeholder[0]} matches {len(texts)} figures of the record, not one")
        return re.sub(r"(?<=\d)x$", " times", texts[0])

    return PLACEHOLDER.sub(figure, sentence)


def matching_figures(result: Reproduction, kind: str, key: str | None) -> list[str]:
    findings = result.findings
    steps = result.measured_steps
    if kind == "ours" and findings.headline:
        return [findings.headline.value_text]
    if kind == "baseline" and findings.baseline:
        return [findings.baseline.value_text]
    if kind == "result" and key:
        return [estimate.value_text for estimate in findings.others if key in estimate.name]
    if kind == "measured" and steps and key in steps.measured:
        return [steps.speedup(key).value_text]
    if kind == "cell" and key:
        label, _, column = key.partition(" | ")
        cells = []
        for table in findings.tables:
            if column in table.headers:
                cells += [row[table.headers.index(column)] for row in table.rows if row[0] == label]
        return [cell.partition(" (")[0] for cell in cells]
    return []
