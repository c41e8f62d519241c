"""What the GitHub workflows must say so that a release reaches `publish`. This does not run them."""

import re

import pytest

from tests.support.plugins.fixtures import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"
SLOWEST_RUN_MINUTES = 90

pytestmark = pytest.mark.skipif(not WORKFLOWS.is_dir(), reason="the sdist has no workflows")


def job_setting(job, key):
    text = (WORKFLOWS / "tests.yml").read_text()
    return re.search(rf"(?m)^  {job}:\n(?:    .*\n)*?    {key}: (.+)", text)[1]


def test_each_runner_names_its_version():
    assert [] == [path.name for path in WORKFLOWS.iterdir() if "-latest" in path.read_text()]


@pytest.mark.parametrize("job", ["tests", "debian", "oldest-dependencies"])
def test_job_that_a_release_needs_has_enough_time(job):
    assert int(job_setting(job, "timeout-minutes")) > SLOWEST_RUN_MINUTES


@pytest.mark.parametrize("job", ["other-systems", "free-threaded"])
def test_release_skips_unsupported_platforms(job):
    assert "github.ref_type != 'tag'" in job_setting(job, "if").split(" && ")


@pytest.mark.parametrize("job", ["debian", "oldest-dependencies"])
def test_long_job_runs_at_night_and_for_a_release_but_for_no_pull_request(job):
    events = ["github.event_name == 'schedule'", "github.event_name == 'workflow_dispatch'"]

    assert [*events, "github.ref_type == 'tag'"] == job_setting(job, "if").split(" || ")


def test_workflow_turns_on_no_test_that_local_runs_leave_out():
    variables = re.compile(r"ZKCOORD_\w+").findall

    assert set(variables((WORKFLOWS / "tests.yml").read_text())) <= set(
        variables((ROOT / ".ci/run").read_text())
    )
