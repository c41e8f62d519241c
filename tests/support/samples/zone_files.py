"""The zone files of a container, in which a mount or copy to /etc/localtime has replaced the file of Etc/UTC."""

from importlib.resources import files


def zone_file(name):
    return files("tzdata").joinpath("zoneinfo", *name.split("/")).read_bytes()


def mounted(folder, zone):
    """Make a folder of zones in which Etc/UTC is `zone`. Return the variables of a process in that zone."""
    for name in (zone, "Etc/UTC"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(zone_file(zone))
    return {"TZ": "Etc/UTC", "TZDIR": str(folder), "PYTHONTZPATH": str(folder)}
