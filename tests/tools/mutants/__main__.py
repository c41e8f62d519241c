"""
``python -m tests.tools.mutants [--all-suites] [--suite NAME]... [TEXT]``: which deliberate faults the tests find.

Without options each mutant is shown to the suites until one kills it. ``--all-suites`` asks all of them, and shows what
each is good for. Only mutants whose name has TEXT in it, if given. The exit code is 1 when one survives.

A test that fails without any fault would kill every mutant, so the killers run once more without one.
"""

import argparse
from concurrent.futures import ThreadPoolExecutor, as_completed

from tests.tools.mutants.faults import MUTANTS, Mutant
from tests.tools.mutants.kill import ROOT, SUITES, Kill, fail_anyway, failed, killers


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    parser.add_argument("text", nargs="?", default="", help="only mutants with this in their name")
    parser.add_argument("--all-suites", action="store_true", help="show every suite that kills a mutant")
    parser.add_argument(
        "--suite", action="append", choices=sorted(SUITES), help="only this suite; repeatable"
    )
    parser.add_argument("--jobs", type=int, default=6, help="how many at the same time")
    options = parser.parse_args()
    chosen = [mutant for mutant in MUTANTS if options.text in mutant.name]
    asked = options.suite or list(SUITES)
    # Compile once what most copies need.
    failed(
        ROOT,
        "likely",
        ["--collect-only", "tests/core", "tests/stores/zookeeper/session", "tests/promises/simulation"],
    )

    def kill(mutant: Mutant) -> tuple[Mutant, list[Kill]]:
        return mutant, list(killers(mutant, asked, first_only=not options.all_suites))

    survived, all_kills = 0, []
    with ThreadPoolExecutor(options.jobs) as pool:
        # The last ones wait longest for their failure.
        for done in as_completed([pool.submit(kill, mutant) for mutant in reversed(chosen)]):
            mutant, kills = done.result()
            survived += not kills
            all_kills += kills
            print(
                f"{'killed  ' if kills else 'SURVIVED'}  {mutant.name}: {', '.join(map(str, kills))}",
                flush=True,
            )
    if blind := fail_anyway(all_kills):
        parser.exit(2, f"fails without any fault: {' '.join(blind)}\n")
    print(f"{len(chosen) - survived} of {len(chosen)} killed, {survived} survived")
    return 1 if survived else 0


if __name__ == "__main__":
    raise SystemExit(main())
