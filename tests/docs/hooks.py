"""MkDocs hooks that make the same Markdown readable in the repository and on the site.

A page may link to any file of the repository. Each linked file outside `docs/` becomes a page of the site below
`repository/`: Markdown as it is, a folder as a list of its files, and anything else as a listing.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+(?=[)#])")
"""The path of a relative link, without its anchor."""
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"

_origins: dict[str, Path] = {}
"""For each page of the site, the file that it shows."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file outside `docs/` that a page links to."""
    _origins.clear()
    _origins.update({file.src_uri: DOCS / file.src_uri for file in files.documentation_pages()})
    pages = list(_origins.values())
    for page in pages:
        for link in LINK.findall(page.read_text()):
            target = (page.parent / link).resolve()
            if not target.exists():
                raise PluginError(f"{page.relative_to(ROOT)} links to {link}, which does not exist")
            if not target.is_relative_to(DOCS) and (uri := _find_uri(target)) not in _origins:
                _origins[uri] = target
                files.append(File.generated(config, uri, content=_render_file(target)))
                if target.suffix == ".md":
                    pages.append(target)
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point the links at the pages of the site, and drop the words after the language of a code block."""
    uri = Path(page.file.src_uri)
    origin = _origins[page.file.src_uri]
    if origin.suffix != ".md":
        return markdown
    markdown = re.sub(r"^( *```\w+) .*", r"\1", markdown, flags=re.MULTILINE)
    return LINK.sub(lambda link: os.path.relpath(_find_uri((origin.parent / link[0]).resolve()), uri.parent), markdown)


def on_post_page(output: str, **_: object) -> str:
    """Drop the tooltips in which the API reference would name the private module of a type that has no entry."""
    return re.sub(r' title="collect_node\._plugin\.[\w.]*"', "", output)


def _find_uri(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return f"repository/{path.relative_to(ROOT)}".removesuffix(".md") + ".md"


def _render_file(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    if path.is_dir():
        language, text = "text", "\n".join(sorted(each.name for each in path.glob("[!._]*")))
    else:
        language, text = path.suffix.removeprefix(".") or "text", path.read_text()
    return f"{UNSEARCHED}# `{path.relative_to(ROOT)}`\n\n``````{language}\n{text}\n``````\n"
