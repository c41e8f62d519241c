"""
Creates or borrows a kazoo client, and closes it. Begin with `coordinator`, which has the public class.

`default` has the coordinator of locks without ``client=``. `waiting` waits for a session and for replies, and
`acquire_errors` builds the errors of calls that fail.

Import nothing here: two threads that import this package and one of its modules at once could deadlock.
"""
