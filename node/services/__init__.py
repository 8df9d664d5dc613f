"""The capabilities of a node, one module or folder each. To add one, see `node.service`; then add it to `catalog`."""
