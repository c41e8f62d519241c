"""``zkcoord top``: locks and jobs on a live screen. Begin with `command`; `keys` and `screen` have no I/O."""
