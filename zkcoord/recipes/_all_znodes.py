"""
Importing this module resolves the lazy imports of `zkcoord.znodes` at once.

A recipe imports it if the recipe's own threads use those names.
"""

from zkcoord.znodes import *  # noqa: F403
