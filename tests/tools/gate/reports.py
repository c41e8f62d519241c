"""A plugin for pytest that keeps workers from sending what nobody reads: pytest-xdist encodes reports in Python."""

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable(report: pytest.TestReport | pytest.CollectReport):
    data = yield
    if isinstance(report, pytest.TestReport) and report.passed:
        data |= {"keywords": {}, "sections": []}
    return data
