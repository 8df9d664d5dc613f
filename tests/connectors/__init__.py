"""Proofs with the programs of others. They install packages and take minutes, so only their make targets run them."""
