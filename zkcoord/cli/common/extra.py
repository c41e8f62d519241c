"""Explains that a package of the extra ``cli`` is not installed."""

from zkcoord.cli.common.stderr import say

_PACKAGES = ("click", "rich")


def report_missing_extra(error: Exception) -> bool:
    """If `error` is a failed import of click or rich, say what to install and return True. Otherwise return False."""
    is_missing = isinstance(error, ModuleNotFoundError) and (error.name or "").partition(".")[0] in _PACKAGES
    if is_missing:
        say("the command line needs: pip install --upgrade click rich")
    return is_missing
