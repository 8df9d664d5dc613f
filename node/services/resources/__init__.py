"""What tasks may use: places on each node, and requests to a target."""
