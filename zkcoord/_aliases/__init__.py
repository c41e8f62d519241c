"""
What earlier releases offered, built on its successors. Begin with `zkcoord._moved`, which has the old names of modules.

`short_name` and ``on_path`` make ``import recipes`` work, and `pickled` has classes that old pickles contain.
"""
