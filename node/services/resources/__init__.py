"""What tasks may use: places and memory on each node, and requests to a target."""
