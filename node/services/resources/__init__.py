"""What tasks may use: places and memory on each node."""
