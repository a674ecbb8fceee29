"""An mdBook preprocessor that lets the same Markdown files serve the repository and the book.

Links in the files are relative to the repository, but the book has only docs/ and the pages in
docs/SUMMARY.md. This program points each link at the book's copy of its target. If there is none,
as for source code, it replaces the link with the path. It fails if the summary omits a page.
"""

import json
import os
import re
import sys
from pathlib import Path

DOCS = Path("docs")
# Code comes first, so that text in it is not taken for a link.
CODE_OR_LINK = re.compile(r"(?s)```.*?```|`[^`]*`|\[([^][]*)\]\(([^):#]+)(#[^)]*)?\)")


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def resolve(directory, target):
    return Path(os.path.normpath(directory / target))


def book_path(source):
    """Returns the place of a repository's file in the book."""
    path = source.relative_to(DOCS) if source.is_relative_to(DOCS) else "repository" / source
    return path.with_name("index.md") if path.name == "README.md" else path


def rewrite_links(content, source, pages):
    def rewrite(match):
        text, target, fragment = match.groups("")
        if not target:
            return match[0]
        target = resolve(source.parent, target)
        if not target.exists():
            sys.exit(f"{source} links to {target}, which does not exist")
        if target in pages or target.is_relative_to(DOCS):
            relative = os.path.relpath(book_path(target), book_path(source).parent)
            return f"[{text}]({relative}{fragment})"
        return text if text.strip("`/") == str(target) else f"{text} (`{target}`)"

    return CODE_OR_LINK.sub(rewrite, content)


def main():
    # mdBook first asks whether a renderer is supported.
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    pages = {resolve(DOCS, it["path"]): it for it in chapters(book["items"]) if it["path"]}
    if missing := set(DOCS.rglob("*.md")) - set(pages) - {DOCS / "SUMMARY.md"}:
        sys.exit(f"docs/SUMMARY.md omits {', '.join(sorted(map(str, missing)))}: add each page")

    for source, chapter in pages.items():
        chapter["content"] = rewrite_links(chapter["content"], source, pages)
        chapter["path"] = str(book_path(source))
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
