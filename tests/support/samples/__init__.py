"""Ready-made input: locks of each kind, holders, uses of recipes, and random operations."""
