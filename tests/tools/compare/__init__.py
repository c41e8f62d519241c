"""What each lock really does when something goes wrong: ``python -m tests.tools.compare``."""
