"""Tests with third-party programs. They install packages and take minutes, so only their make targets run them."""
