"""The errors of this folder, named by who must act. No state has changed when one is raised."""


class MetaTooLarge(Exception):
    """The operator must shorten a field of this node's own metadata."""


class BadConfig(ValueError):
    """The operator must correct a timing value."""


class Malformed(Exception):
    """A peer sent bytes or claims that no correct node sends. They are counted and dropped."""
