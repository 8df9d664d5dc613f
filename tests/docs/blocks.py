"""The examples on the pages of the documentation."""

import re
from pathlib import Path

from tests.reference import PAGES, ROOT

PLUGIN = ROOT / "examples" / "plugin"
TEXTS = [ROOT / "README.md", ROOT / "examples" / "README.md", PLUGIN / "README.md", *PAGES]
TUTORIALS = [["README.md", "docs/tutorial.md"], ["examples/README.md"]]
"""Pages that a reader follows from top to bottom, in one terminal."""
GUIDES = [page for page in TEXTS if not any(page == ROOT / name for names in TUTORIALS for name in names)]
"""Pages from which a reader takes single examples."""
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def blocks(page: Path, language: str) -> list[str]:
    return [text for kind, text in BLOCK.findall(page.read_text()) if kind == language]
