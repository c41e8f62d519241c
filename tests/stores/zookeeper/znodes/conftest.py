"""The tests of znodes use the same embedded server as those of the recipes."""

from tests.recipes.conftest import server as server
