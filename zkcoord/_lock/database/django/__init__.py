"""
Lets an ``atomic`` block of Django keep the locks under which it has written, until it ends.

Begin at `keeping`. `blocks` finds the open blocks and notices their end. `testcase` has the rules that differ in a
``TestCase``.
"""
