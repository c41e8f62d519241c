"""The parts of `WorkQueue`: `items` lists and names its znodes, and `old_items` converts those of the first release."""
