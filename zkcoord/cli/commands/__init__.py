"""The commands that fit into a file or two. Begin with the row of a command in `zkcoord.cli.app`."""
