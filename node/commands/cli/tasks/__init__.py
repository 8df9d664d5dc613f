"""The commands that submit, show, follow and change tasks, and those for sites."""
