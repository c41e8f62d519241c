"""The local zone is the C library's, although Python has other zones, as conda's does. The year is 2027."""

import os
import sys

import pytest

from tests.support.samples.zone_files import zone_file
from tests.support.subprocesses import programs

pytestmark = [pytest.mark.system, pytest.mark.skipif(os.name != "posix", reason="TZ is a variable of POSIX")]

#: Prints the zone's name, and in how many half hours of a year it differs from the C library.
PROGRAM = """
import os, sys, time
from zkcoord._runtime import clock
from zkcoord.recipes._jobs import zones

start = 1_798_761_600
clock.wall = lambda: start + float(os.environ["HOUR"]) * 3_600
if sys.argv[1:]:
    sys.modules["tzdata"] = None
name = zones.local_zone()
moments = range(start, start + 365 * 86_400, 1_800)
print(name, sum(zones.offset_at(name, at) != time.localtime(at).tm_gmtoff for at in moments))
print(zones.checked_zone_name("Etc/UTC") if name == "Etc/UTC" else "")
"""


@pytest.fixture
def read(tmp_path):
    """``read(tz, files)``: the system has these files, with the rules of those zones. Python has only `tzdata`."""

    def call(tz, files, *words, hour=12):
        for name, zone in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(zone_file(zone))
        variables = {"TZ": tz, "TZDIR": str(tmp_path), "PYTHONTZPATH": "", "HOUR": str(hour)}
        done = programs.run([sys.executable, "-c", PROGRAM, *words], env=programs.environment() | variables)
        assert 0 == done.returncode, done.stderr
        return done.stdout.split()

    return call


def test_mounted_file_keeps_the_name_of_the_image_and_a_written_name_still_means_utc(read):
    assert ["Etc/UTC", "0", "UTC"] == read("Etc/UTC", {"Etc/UTC": "Europe/Athens"})


def test_update_of_the_systems_zones_keeps_the_name(read):
    assert ["America/Denver", "0"] == read("America/Denver", {"America/Denver": "America/Phoenix"})


def test_zone_that_python_lacks_is_read_from_the_system(read):
    assert ["Europe/New", "0"] == read("Europe/New", {"Europe/New": "Europe/Athens"}, "without tzdata")


@pytest.mark.parametrize("zone", ["Europe/Athens", "Asia/Beirut", "America/New_York", "Australia/Lord_Howe"])
def test_copied_file_gets_a_zone_with_the_same_clock_changes(read, tmp_path_factory, zone):
    (copy := tmp_path_factory.mktemp("etc") / "localtime").write_bytes(zone_file(zone))
    assert "0" == read(f":{copy}", {})[1]


@pytest.mark.parametrize("hour", [12, 0.5], ids=["at noon", "within that hour"])
def test_rule_with_an_hour_of_change_that_no_zone_has_gets_one_with_its_days(read, hour):
    assert ["Africa/Ceuta", "2"] == read("CET-1CEST,M3.5.0,M10.5.0", {}, hour=hour)
