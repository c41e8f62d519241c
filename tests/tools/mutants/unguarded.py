"""
Takes each guard away in a copy, and checks that all tests that depend on it fail.

For other mutants, one failing test is enough. Here each variant of each test in `guarded_tests.py` must fail, and in
the way that is listed there: a timeout or a crash does not show that a test can see two holders. The exit code is 1
otherwise. Variants that are skipped, for example without their server, are only counted.
"""

import argparse
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import pytest

from tests.tools.mutants.guarded_tests import GUARDED, ONLY_READERS
from tests.tools.mutants.kill import mutated, run_pytest

NOTICED, SKIPPED, READERS = "noticed", "skipped", "only readers"
PASSED, OTHER_FAILURE, NOT_RUN = "PASSED", "OTHER FAILURE", "NOT RUN"
PROBLEMS = (PASSED, OTHER_FAILURE, NOT_RUN)


class Result(NamedTuple):
    """How one variant of a test has done without its guard."""

    verdict: str
    test: str
    output: str = ""


def results(root: Path, file: str, reasons: Mapping[str, str]) -> Iterator[Result]:
    """Run the tests of one file in a copy. `reasons` is as in `GUARDED`."""
    report = root / "report.xml"
    report.unlink(missing_ok=True)
    # A native traceback quotes only the lines that have failed, not the assertions before them.
    options = ["--tb=native", f"--junitxml={report}"]
    code, output = run_pytest(root, [*options, *(f"{file}::{test}" for test in reasons)])
    # A second entry with the same name is an error in the teardown, such as a grant that the failure has left held.
    cases: dict[str, ElementTree.Element] = {}
    if code <= pytest.ExitCode.TESTS_FAILED and report.exists():  # also after a crash at exit
        for case in ElementTree.parse(report).iter("testcase"):
            cases.setdefault(case.attrib["name"], case)
    for test, reason in reasons.items():
        variants = [case for name, case in cases.items() if name.partition("[")[0] == test]
        yield from [_judge(case, reason) for case in variants] or [
            Result(NOT_RUN, test, f"{output}exit code {code}")
        ]


def _judge(case: ElementTree.Element, reason: str) -> Result:
    name, failure = case.attrib["name"], case.findtext("failure", "")
    if any(text in failure for text in reason.split(" | ")):
        return Result(NOTICED, name)
    if output := failure or case.findtext("error"):
        return Result(OTHER_FAILURE, name, output)
    if case.find("skipped") is not None:
        return Result(SKIPPED, name)
    return Result(READERS if name.startswith(ONLY_READERS) else PASSED, name)


def _summary(found: list[Result]) -> str:
    return ", ".join(f"{count} {verdict}" for verdict, count in Counter(one.verdict for one in found).items())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants.unguarded", description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="only where this regex matches 'GUARD: FILE'")
    pattern, total = parser.parse_args().pattern, []
    for guard, files in GUARDED.items():
        if not (chosen := [file for file in files if re.search(pattern, f"{guard.name}: {file}")]):
            continue
        with mutated(guard) as root:
            for file in chosen:
                found = list(results(root, file, files[file]))
                total += found
                print(f"{guard.name}: {file}: {_summary(found)}", flush=True)
                for verdict, test, output in found:
                    if verdict in PROBLEMS:
                        print(f"  {verdict}: {test}", *output.splitlines()[-12:], sep="\n    ", flush=True)
    if not total:
        parser.error(f"nothing matches {pattern!r}")
    print(f"{len(total)} variants: {_summary(total)}")
    return int(any(one.verdict in PROBLEMS for one in total))


if __name__ == "__main__":
    raise SystemExit(main())
