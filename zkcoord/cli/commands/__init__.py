"""The commands that fit into a file or two. To find a command's module, see the imports in `zkcoord.cli.index`."""
