"""Options, connections and output that the commands share."""
