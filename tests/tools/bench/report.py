"""What a run's figures look like: a table in Markdown, and plots."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

#: How the names of zkcoord's own subjects begin.
OURS = ("zkcoord", "Redis", "Sql", "Async", "Scheduler")


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def rows(result: dict[str, Any]) -> list[tuple[str, str, str, str, str]]:
    """Return case, subject, figure, value with quartiles, and ratios to the case's first subject and a revision."""
    found = []
    for name, case in result["cases"].items():
        figures = case["figures"]
        first = next(iter(figures.values()), {})
        at = f" at {case.get('against')}"
        earlier = {subject.replace(at, ""): figures[subject] for subject in figures if at in subject}
        for subject, measured in figures.items():
            for unit, figure in measured.items():
                base = first.get(unit, {}).get("median")
                ratio = f"{figure['median'] / base:.2f}" if base else ""
                if before := earlier.get(subject, {}).get(unit, {}).get("median"):
                    ratio = f"{ratio} ({figure['median'] / before:.2f} of {case['against']})".lstrip()
                spread = f" ({_number(figure['low'])}–{_number(figure['high'])})" if figure["n"] > 1 else ""
                found.append((name, subject, unit, _number(figure["median"]) + spread, ratio))
    return found


def table(result: dict[str, Any]) -> str:
    """Return all figures as a Markdown table."""
    lines = ["| case | subject | figure | median (quartiles) | ratio |", "|---|---|---|---|---|"]
    lines += [f"| {' | '.join(row)} |" for row in rows(result)]
    return "\n".join(lines)


def draw(result: dict[str, Any], target: Path, only: Collection[str] = ()) -> None:
    """Draw one plot for each case into a directory, as SVG, of all subjects or `only` some; needs matplotlib."""
    import matplotlib as mpl

    mpl.use("svg")
    mpl.rcParams["svg.hashsalt"] = "zkcoord"
    from matplotlib import pyplot

    target.mkdir(parents=True, exist_ok=True)
    for name, case in result["cases"].items():
        figures = case["figures"]
        unit = next(iter(next(iter(figures.values()))))
        subjects = [one for one in figures if unit in figures[one] and (not only or one in only)]
        medians = [figures[subject][unit]["median"] for subject in subjects]
        errors = [
            [figures[subject][unit]["median"] - figures[subject][unit]["low"] for subject in subjects],
            [figures[subject][unit]["high"] - figures[subject][unit]["median"] for subject in subjects],
        ]
        plot, axes = pyplot.subplots(figsize=(7, 0.5 * len(subjects) + 1.2))
        colours = ["#3b6ea5" if subject.startswith(OURS) else "#b0b7bf" for subject in subjects]
        axes.barh(subjects, medians, xerr=errors, color=colours, error_kw={"ecolor": "#555", "capsize": 3})
        axes.invert_yaxis()
        axes.set_xlabel(f"{unit}, median and quartiles")
        axes.set_title(case["about"], fontsize=10)
        plot.tight_layout()
        plot.savefig(target / f"bench-{name}.svg", metadata={"Date": None})
        pyplot.close(plot)
