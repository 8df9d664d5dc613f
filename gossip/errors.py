"""The errors of this folder, named by who must act. No state has changed when one is raised."""


class MetaTooLarge(Exception):
    """This node's metadata exceeds the size that gossip can carry. The operator must shorten one of its fields."""


class BadConfig(ValueError):
    """A timing value of `SwimConfig` is out of range. The operator must correct it."""


class Malformed(Exception):
    """A peer sent bytes or claims that no correct node sends. They are counted and dropped."""
