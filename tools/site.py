"""Builds the documentation as a site with search, in ``build/site``: ``make docs``.

Pages link to files outside of ``docs/``, such as SECURITY.md. So that the same links work in a checkout and on the
site, the pages and all files that they link to are first copied to one directory, under the paths that they have here.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BUILD_DIR = ROOT / "build"
#: ``docs_dir`` in mkdocs.yml.
SOURCE_DIR = BUILD_DIR / "site-source"
_LINK = re.compile(r"\]\((?!https?:)([^)#\s]+)[^)]*\)")


def list_pages() -> list[Path]:
    """Return all Markdown pages of the repository."""
    return sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deployments/*.md")])


def find_linked_files(page: Path) -> Iterator[Path]:
    """Yield the files that a page links to; a broken link is left for the builder to report."""
    targets = ((page.parent / link).resolve() for link in _LINK.findall(page.read_text()))
    return (target for target in targets if target.is_file())


def copy_sources() -> None:
    """Replace the content of :data:`SOURCE_DIR` with the pages and the files that they link to."""
    shutil.rmtree(SOURCE_DIR, ignore_errors=True)
    for file in {file for page in list_pages() for file in (page, *find_linked_files(page))}:
        copy = SOURCE_DIR / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


def build_site() -> int:
    """Build the site; returns the builder's exit code, which is not 0 if it warned of anything."""
    copy_sources()
    shutil.copy(ROOT / "tools" / "site.css", SOURCE_DIR)
    if (BUILD_DIR / "mermaid.min.js").exists():  # the Makefile has downloaded it, or has said that it could not
        shutil.copy(BUILD_DIR / "mermaid.min.js", SOURCE_DIR)
    shutil.copy(ROOT / "tools" / "mkdocs.yml", BUILD_DIR)
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--clean", "--strict"], cwd=BUILD_DIR)


if __name__ == "__main__":
    sys.exit(build_site())
