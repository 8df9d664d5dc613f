"""A node with this folder in its PYTHONPATH times the turns of its event loop."""
