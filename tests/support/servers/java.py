"""Java and Curator, as far as they are installed."""

import os
import re
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.support.servers.zookeeper import is_real_required

JAVA = Path("/usr/share/java")
# Their manifests name what they need; slf4j's silent default is enough.
CURATOR_JARS = ("curator-recipes.jar", "curator-framework.jar", "curator-client.jar", "zookeeper.jar")
FLAGS = ("-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Djava.net.preferIPv4Stack=true")
JAVAC = ("javac", "-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "-proc:none")
TIMEOUT_S = 90

#: Other jars than the system's Curator, separated like a class path.
OTHER_JARS = os.environ.get("ZKCOORD_CURATOR_JARS", "")

#: Only a JRE is needed for the real server; the peers come with ``scripts/test``.
JAVA_PEERS = "javac or no Curator (apt-get install libcurator-recipes-java default-jdk-headless)"


def need(what: str, is_there: bool) -> None:
    if is_there:
        return
    if is_real_required():
        pytest.fail(f"ZKCOORD_REQUIRE_REAL is set, but there is no {what}", pytrace=False)
    pytest.skip(f"no {what}")


def class_path(jars: tuple[str, ...]) -> str:
    return os.pathsep.join(str(JAVA / jar) for jar in jars)


def curator_version() -> tuple[int, ...]:
    """Return the major and minor version of the Curator that the peers use."""
    entries = map(Path, (OTHER_JARS or class_path(CURATOR_JARS)).split(os.pathsep))
    jars = (jar for entry in entries for jar in entry.parent.glob(entry.name))  # an entry may end in *
    with ZipFile(next(jar for jar in jars if jar.name.startswith("curator-recipes"))) as archive:
        properties = archive.read("META-INF/maven/org.apache.curator/curator-recipes/pom.properties")
    return tuple(map(int, re.findall(rb"version=(\d+)\.(\d+)", properties)[0]))
