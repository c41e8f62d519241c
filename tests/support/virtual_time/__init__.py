"""Runs the product without waiting: a virtual clock, and stores and hosts that live by it. Begin with `virtual`."""
