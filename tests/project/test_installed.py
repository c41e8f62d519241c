"""What installing zkcoord, without extras, means for the other tools of a project."""

import os
import sys

import pytest

from tests.support.subprocesses import programs

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The interpreter of a new environment with a wheel of this tree."""
    pytest.importorskip("uv", reason="scripts/_setup could not get uv, which makes the environment")
    folder = tmp_path_factory.mktemp("venv")
    uv("venv", "--python", sys.executable, folder)
    uv("pip", "install", "--python", folder, programs.ROOT)
    return folder / "bin" / "python"


@pytest.fixture
def run(python, tmp_path):
    """Run a module of that environment in an empty project."""
    bare = {name: value for name, value in os.environ.items() if not name.startswith(("PY", "DJANGO"))}
    return lambda *arguments: programs.run([python, "-m", *arguments], cwd=tmp_path, env=bare)


def uv(*arguments):
    done = programs.run([sys.executable, "-m", "uv", *arguments])
    assert 0 == done.returncode, done.stderr


def test_the_wheel_adds_nothing_beside_the_package(python):
    installed = {path.name for path in python.parents[1].glob("lib/*/site-packages/*zkcoord*")}

    assert {"zkcoord"} == {name for name in installed if not name.endswith(".dist-info")}


def test_django_app_can_have_the_name_recipes(python, run, tmp_path):
    uv("pip", "install", "--python", python, "django")
    started = run("django", "startapp", "recipes")
    (tmp_path / "settings.py").write_text("INSTALLED_APPS = ['recipes.apps.RecipesConfig']\n")
    checked = run("django", "check", "recipes", "--settings=settings")

    assert (0, 0) == (started.returncode, checked.returncode), started.stderr + checked.stderr
