"""What earlier releases offered, built on its successors. `zkcoord._moved` has the old names of modules."""
