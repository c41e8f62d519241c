import pytest

from zkcoord.cli.app import run
from zkcoord.cli.cron.crontab import read_crontab


@pytest.fixture
def read(virtual, tmp_path, capsysbinary):
    """Gives the exit code, stdout and stderr of ``zkcoord cron`` with these options, for a file's content."""

    def call(content, *options):
        data = content.encode(errors="surrogateescape") if isinstance(content, str) else content
        (tmp_path / "crontab").write_bytes(data)
        code = run(["cron", *options, str(tmp_path / "crontab")])
        texts = (output.decode(errors="surrogateescape") for output in capsysbinary.readouterr())
        return code, *(text.replace(f"{tmp_path}/", "") for text in texts)

    return call


@pytest.fixture
def parse(tmp_path):
    def call(text):
        (tmp_path / "parsed").write_bytes(text.encode())
        return read_crontab(str(tmp_path / "parsed"))

    return call


@pytest.fixture
def check(read):
    return lambda content: read(content, "--check")


@pytest.fixture
def convert(read):
    return lambda content, prefix="/shop": read(content, "--convert", prefix)
