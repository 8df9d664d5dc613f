"""The toy warehouse Acme, for collect-node."""
