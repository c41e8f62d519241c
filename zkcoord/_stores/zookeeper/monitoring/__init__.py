"""Reads the queues of locks for operators: holders, waiters and deadlocks. Nothing here changes them."""
