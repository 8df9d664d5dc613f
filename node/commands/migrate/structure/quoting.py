"""Writes names and texts for statements of PostgreSQL."""


def quote_name(*names: str) -> str:
    """Build a quoted identifier, such as "schema"."table"."""
    return ".".join('"' + name.replace('"', '""') + '"' for name in names)


def quote_text(text: str) -> str:
    """Build a literal that means the same whatever `standard_conforming_strings` says."""
    quoted = "'" + text.replace("'", "''") + "'"
    return "E" + quoted.replace("\\", "\\\\") if "\\" in text else quoted
