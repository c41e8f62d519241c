"""
The long run ``python -m tests.tools.full debian``: the README's commands in a clone of HEAD, on a minimal Debian.

Each run makes a new system, and deletes it afterwards. Its commands get none of the caller's variables.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.systems.fetch import CACHE, ROOT, run
from tests.tools.full.__main__ import debian_option

pytestmark = pytest.mark.timeout(4 * 3600)

CLONE = "root/zkcoord"
PYTHON = Path(sys.base_prefix).resolve()  # Debian's own is too old, so the system gets a copy of this one
CERTIFICATES = "etc/ssl/trusted.crt"

#: Mounts are private to this command and end with it, so deleting the system cannot reach through them.
PRIVATELY = ("unshare", "--mount", "--propagation=private")

ENTER = """
mount --bind "$0" "$0"
mount -t proc proc "$0/proc"
mount --rbind /dev "$0/dev"
mount -t tmpfs -o size=64m shm "$0/dev/shm"  # as much as Docker gives a container
mount --rbind /sys "$0/sys"
exec chroot "$0" "$@"
"""


def install(system: Path) -> None:
    """Install only what the README asks for, and the clone."""
    release, mirror = debian_option("release"), debian_option("mirror")
    print(f"\ninstalling Debian {release} from {mirror} into {system}", flush=True)
    contents = ("--variant=minbase", "--include=ca-certificates,git")
    run(*PRIVATELY, "debootstrap", *contents, release, system, mirror)
    shutil.copytree(PYTHON, system / PYTHON.relative_to("/"), symlinks=True, ignore_dangling_symlinks=True)
    shutil.copy("/etc/hosts", system / "etc")
    for option, target in (("certificates", CERTIFICATES), ("apt_config", "etc/apt/apt.conf")):
        if file := debian_option(option):
            shutil.copy(file, system / target)
    run("git", "clone", "--quiet", ROOT, system / CLONE)


def passes(system: Path, command: str) -> bool:
    print(f"\n$ {command}", flush=True)
    variables = ["HOME=/root", f"PATH=/usr/sbin:/usr/bin:{PYTHON}/bin"]
    if debian_option("certificates"):
        variables += [f"PIP_CERT=/{CERTIFICATES}", f"SSL_CERT_FILE=/{CERTIFICATES}"]
    inside = ["/usr/bin/env", "-i", f"--chdir=/{CLONE}", *variables, *shlex.split(command)]
    return 0 == subprocess.call([*PRIVATELY, "sh", "-ec", ENTER, system, *inside], stdin=subprocess.DEVNULL)


def test_commands_of_the_readme() -> None:
    if os.geteuid() != 0 or not shutil.which("debootstrap"):
        pytest.fail("this long run needs root, and debootstrap (apt-get install debootstrap)", pytrace=False)
    if PYTHON.is_relative_to("/usr"):
        pytest.fail(
            "this long run needs a Python with a folder of its own, as from conda-forge", pytrace=False
        )
    commands = ["scripts/demo", f"ZKCOORD_REQUIRE_REAL=1 scripts/test {debian_option('tests')}"]
    CACHE.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="debian-", dir=CACHE) as directory:  # /tmp may allow no devices
        system = Path(directory, "system")
        install(system)

        assert [] == [command for command in commands if not passes(system, command)]
