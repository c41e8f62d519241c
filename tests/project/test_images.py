"""The Dockerfile and the manual's CronJob, as far as that can be checked without Docker and Kubernetes."""

import re
import tomllib

from tests.support.plugins.fixtures import ROOT


def test_image_has_a_driver_for_each_store():
    (line,) = re.findall(r"pip install (.*)", (ROOT / "Dockerfile").read_text())
    extras = re.search(r"/source\[(.*?)\]", line)[1].split(",")
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert {"redis", "sql"} <= set(extras) <= set(declared)
    assert {"psycopg", "pymysql"} <= set(re.findall(r"'(\w+)", line))


def test_user_of_the_image_passes_run_as_non_root():
    assert re.search(r"(?m)^USER [1-9]\d*(:\d+)?$", (ROOT / "Dockerfile").read_text())


def test_pod_conditions_have_the_status_that_the_schema_demands():
    conditions = re.findall(r"onPodConditions: \[(.*?)\]", (ROOT / "docs/howto/kubernetes.md").read_text())
    assert conditions
    assert all('status: "True"' in one for one in conditions)
