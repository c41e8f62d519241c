"""Prints the tests that mirror the files named on stdin, for ``scripts/test --changed``."""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]

OF_GENERATED_FILES = ("tests/docs/test_reference.py", "tests/project/test_twins.py")

#: These share their code, and most of their tests run on several of them.
WITH_LEASES = ("leases", "memory", "redis", "sql")


def mirror(name: str) -> str:
    """Return the folder or file with the tests of a file; both are named from the root of the project."""
    path = Path(name)
    top, *below = path.with_suffix("").parts
    if top in ("docs", "recipes") or path.suffix == ".md":
        return "tests/docs"
    if top == "tests":
        candidates = [path] * path.match("test_*.py") + [*path.parents][:-2]
    elif top == "zkcoord":
        *folders, stem = (part.strip("_").removesuffix("_async") for part in below)
        folder = Path("tests", *(folders or ["project"]))
        candidates = [folder, *folder.parents][:-2]
        if folder.name in ("recipes", "project"):  # each file is a subject of its own
            candidates[:0] = folder / stem, folder / f"test_{stem}.py"
        if not folders:
            candidates[:0] = Path("tests", stem), Path("tests/stores/zookeeper", stem)
    else:
        candidates = []
    return next((str(one) for one in candidates if _has_tests(ROOT / one)), "tests/project")


def mirrors(names: list[str]) -> list[str]:
    """Return the mirrors of all changed files. Code and pages are generated from the source, so those are checked."""
    found = {mirror(name) for name in names}
    if any(name.startswith(f"zkcoord/_stores/{store}/") for name in names for store in WITH_LEASES):
        found |= {f"tests/stores/{folder}" for folder in (*WITH_LEASES, "every_store")}
    if any(name.startswith(("zkcoord/", "scripts/make_")) for name in names):
        found.update(OF_GENERATED_FILES)
    return sorted(test for test in found if found.isdisjoint(map(str, Path(test).parents)))


def _has_tests(path: Path) -> bool:
    return path.is_file() or any(path.rglob("test_*.py"))


if __name__ == "__main__":
    print(*mirrors(sys.stdin.read().splitlines()))
