"""What the main mesh requires of a task with `sites`: `checks`."""
