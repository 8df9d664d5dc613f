"""The documentation is true: its reference is made from the code, its tasks collect records, its commands work."""
