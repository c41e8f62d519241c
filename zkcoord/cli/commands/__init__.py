"""The commands that fit into a file or two."""
