"""The parts of `zkcoord.recipes.DoubleBarrier`."""
