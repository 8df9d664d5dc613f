"""The examples on the pages of the documentation."""

import re
import textwrap
import tomllib
from pathlib import Path

from tests.tools.reference import PAGES, ROOT

DOCS = ROOT / "docs"
FTP_EXAMPLE = ROOT / "examples" / "ftp"
DEPLOY_PAGE = DOCS / "operate" / "deploy.md"
ALL_PAGES = [ROOT / "README.md", *sorted(ROOT.glob("examples/**/*.md")), *PAGES]
JOBS = [
    ("database-to-lake", "api-to-database", "files-to-database"),
    ("move-an-application", "keep-up-to-date", "many-hosts"),
    ("many-databases",),
]
"""The guides that begin with setup.md, in groups that run side by side."""
TUTORIALS = [
    *([page] for page in ("README.md", "docs/start/tutorial.md", "examples/README.md")),
    ["docs/guides/remote-sites.md"],
    ["docs/guides/filter-compute-mask.md"],
    ["docs/guides/python-source.md"],
    ["docs/guides/tasks-in-git.md"],
    ["docs/guides/cron-and-containers.md"],
    *([f"docs/guides/{job}.md" for job in ("setup", *jobs)] for jobs in JOBS),
]
"""Pages that a reader follows from top to bottom, in one terminal."""
GUIDES = [page for page in ALL_PAGES if not any(page == ROOT / name for names in TUTORIALS for name in names)]
"""Pages from which a reader takes single examples."""
INSTALL_PAGES = [
    DOCS / "internals" / "releasing.md",
    DOCS / "start" / "install.md",
    DOCS / "develop" / "writing-plugins.md",
    FTP_EXAMPLE / "README.md",
]
"""Their commands install packages. `make install-test` runs them."""

BLOCK = re.compile(r"^ *```([^\n]*)\n(.*?)^ *```$|(?<=\n\n)(?!    !\[)((?:    [^\n]*\n)+)", re.DOTALL | re.MULTILINE)
"""Fenced or indented. A picture that is indented as part of a list item is no code."""
COMMAND = re.compile(r"^(?:[^'\"\n#]|'[^']*'|\"[^\"]*\")+", re.MULTILINE)


def read_examples(page: Path, section: str = "") -> list[tuple[str, str]]:
    """Language and text of each block, of the whole page or below one heading. An indented block is `sh`."""
    text = page.read_text()
    if section:
        heading = re.search(rf"\n(##+) {re.escape(section)}\n", text)
        assert heading, f"{page.name} has no section {section!r}"
        text = re.split(rf"\n#{{2,{len(heading[1])}}} ", text[heading.end() :])[0]
    return [
        ("sh" if indented else language, textwrap.dedent(fenced or indented))
        for language, fenced, indented in BLOCK.findall(f"\n{text}")
    ]


def read_blocks(page: Path, language: str, section: str = "") -> list[str]:
    return [text for kind, text in read_examples(page, section) if kind == language]


def read_commands(page: Path, section: str = "") -> list[str]:
    """Each on one line, and without its comment."""
    text = re.sub(r"\\\n *", "", "".join(read_blocks(page, "sh", section)))
    return [line.strip() for line in COMMAND.findall(text)]


def read_node_configs(page: Path) -> list[str]:
    """The parts of a node.toml."""
    return [text for text in read_blocks(page, "toml") if not tomllib.loads(text).keys() & {"source", "contexts"}]
