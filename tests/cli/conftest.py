"""Fixtures for the tests of the command line."""

import pytest

from zkcoord.cli.app import run


@pytest.fixture
def zkcoord(capsys, hosts):
    """``zkcoord(*arguments, at=hosts)``: run the command line here; gives exit code, stdout and stderr."""

    def call(*arguments, at=hosts):
        capsys.readouterr()
        code = run(["--hosts", at, *arguments])
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return call
