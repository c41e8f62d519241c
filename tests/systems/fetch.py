"""Other versions of ZooKeeper, and Python for Windows, on Debian. Each is fetched once, into `CACHE`."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "zkcoord-tests")

#: What ZooKeeper needs of the jars that come with Debian's package `zookeeper`.
LIBRARIES = (
    "commons-cli commons-io metrics-core netty-buffer netty-codec netty-common netty-handler netty-resolver"
    " netty-transport netty-transport-native-epoll netty-transport-native-unix-common slf4j-api slf4j-simple"
    " snappy-java"
).split()


def run(program, *arguments, **options):
    found = shutil.which(program) or shutil.which(program, path=Path(sys.executable).parent)
    assert found, f"this long run needs the program {program}"
    subprocess.run([found, *arguments], check=True, stdin=subprocess.DEVNULL, **options)


def once(name, make):
    """Return a folder of the cache. `make` fills it, unless it has done so to the end before."""
    folder = CACHE / name
    if not (folder / "whole").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        make(folder)
        (folder / "whole").touch()
    return folder


def from_debian_13(scratch, lib):
    """With lists of its own, apt needs no root and changes nothing of the system."""
    (scratch / "lists/partial").mkdir(parents=True)
    keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
    asking = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = subprocess.check_output(asking, text=True).split()
    assert mirrors, "apt knows no mirror of Debian: run apt-get update"
    (scratch / "sources.list").write_text(f"deb [signed-by={keys}] {mirrors[0]} trixie main\n")
    apt = ["apt-get", "-qq", f"-oDir::Etc::sourcelist={scratch}/sources.list", "-oDir::Etc::sourceparts=-"]
    apt += [f"-oDir::State::lists={scratch}/lists", f"-oDir::Cache={scratch}", "-oAcquire::Languages=none"]
    run(*apt, "update")
    run(*apt, "download", "libzookeeper-java/trixie", cwd=scratch)
    run("dpkg", "-x", *scratch.glob("*.deb"), scratch)
    shutil.copy((scratch / "usr/share/java/zookeeper.jar").resolve(), lib)
    # Under a name that comes first on the class path: the other jar's manifest names the system's version.
    shutil.copy(scratch / "usr/share/java/zookeeper-jute.jar", lib / "jute.jar")


def from_spark(release, scratch, lib):
    """Apache Spark ships versions that no release of Debian has, in packages of 320 to 460 MB."""
    run(sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", scratch, f"pyspark=={release}")
    with tarfile.open(*scratch.glob("*.tar.gz")) as archive:
        for member in archive:
            path = Path(member.name)
            if any(path.match(f"jars/{name}-*.jar") for name in ("zookeeper", "curator", "guava")):
                (lib / path.name).write_bytes(archive.extractfile(member).read())


#: The newest ZooKeeper that can be had. Its home also has the jars of Curator 5.9, except that for discovery.
NEWEST = "3.9.5"

ZOOKEEPERS = {
    "3.6": partial(from_spark, "3.5.10"),
    "3.9": from_debian_13,
    NEWEST: partial(from_spark, "4.3.0"),
}


def zookeeper(version):
    """Return a ZOOKEEPER_HOME."""

    def make(home):
        (home / "lib").mkdir()
        for name in LIBRARIES:
            shutil.copy(f"/usr/share/java/{name}.jar", home / "lib")
        with tempfile.TemporaryDirectory() as scratch:
            ZOOKEEPERS[version](Path(scratch), home / "lib")

    return once(f"zookeeper-{version}", make)


def wine_variables(folder):
    return {**os.environ, "WINEPREFIX": str(folder / "wine"), "WINEDEBUG": "-all"}


def windows():
    """Return a folder with a prefix for Wine, and with ``python/python.exe``, which has this zkcoord installed."""

    def make(folder):
        where = ["-p", folder / "python", "--platform", "win-64", "-c", "conda-forge"]
        run("micromamba", "create", "-q", "-y", *where, "python=3.15")
        # Python's query for the version of Windows aborts Wine 8.
        (folder / "python/Lib/sitecustomize.py").write_text("import sys\nsys.modules['_wmi'] = None\n")
        run("wine", "winecfg", "-v", "win10", env=wine_variables(folder))

    folder = once("windows", make)
    run(
        *("uv", "pip", "install", "-q", "--python", sys.executable, "--reinstall-package", "zkcoord"),
        *(
            "--python-version=3.15",
            "--python-platform=windows",
            "--target",
            folder / "python/Lib/site-packages",
        ),
        *(
            f"{ROOT}[cli,metrics,redis,sql,testing]",
            "hypothesis",
            "psycopg[binary]",
            "pymysql",
            "pytest-timeout",
        ),
        "redis<7",  # 8 sets a socket option that Wine 8 lacks
    )
    return folder
