"""Runs the command line, workers and the manual's code in processes of their own. Begin with `programs`."""
