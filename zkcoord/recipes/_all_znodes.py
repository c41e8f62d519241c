"""Importing this resolves the lazy names of `zkcoord.znodes`. Recipes do so if their own threads use them."""

from zkcoord.znodes import *  # noqa: F403
