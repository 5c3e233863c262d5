"""Tests of the experiment on SASG, and of its record."""

from statistics import fmean

import pytest

from geartrain.papers.catalog import recorded_result


def test_sasg_saves_exactly_the_uploads_that_it_skips():
    # A count until an accuracy would add the noise of the first crossing.
    findings = recorded_result("sasg").findings
    (plot,) = findings.plots
    saving = fmean(findings.headline.values)
    assert saving == pytest.approx(plot.lines["SGD"][-1][0] / plot.lines["SASG"][-1][0])
    assert len(plot.lines["SGD"]) == len(plot.lines["SASG"])
