"""``zkcoord top``: locks and jobs on a live screen."""
