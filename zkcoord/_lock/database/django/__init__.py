"""
Locks that Django's ``atomic`` blocks keep.

Begin at `keeping`. `blocks` notices a block's end, and `testcase` says what differs in a ``TestCase``.
"""
