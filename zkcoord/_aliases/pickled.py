"""Classes that occur inside the pickles of the first release. The objects around them discard them when they load."""


class Discarded:
    """Takes any attributes."""


AsyncZnodes = Entered = Record = Znodes = Discarded
