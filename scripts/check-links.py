"""Fails if a Markdown file links to a file or a heading that does not exist (`make verify`)."""

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NOT_SOURCE = {"target", "node_modules", "results"}


def pages() -> Iterator[Path]:
    for directory, subdirectories, files in os.walk(ROOT):
        subdirectories[:] = sorted(it for it in subdirectories if it not in NOT_SOURCE and not it.startswith("."))
        yield from (Path(directory, name) for name in sorted(files) if name.endswith(".md"))


def prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to a page's headings."""
    found: set[str] = set()
    for title in re.findall(r"^#+ (.*)$", prose(page), flags=re.MULTILINE):
        stem = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        candidates = (f"{stem}-{number}" if number else stem for number in range(len(found) + 1))
        found.add(next(it for it in candidates if it not in found))
    return found


def broken_links(page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`\n]*`", "", prose(page))):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            yield f"{page.relative_to(ROOT)}: broken link: {link}"


if __name__ == "__main__":
    sys.exit("\n".join(error for page in pages() for error in broken_links(page)) or None)
