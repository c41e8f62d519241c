"""Observes what happened, and has the assertions that several files share."""
