#!/usr/bin/env python3
"""Collects the documentation, or builds it into a static site and checks its links.

usage: deploy/docs.py site DIR    Build the site with mdBook, and check its links and anchors with lychee
       deploy/docs.py copy DIR    Copy the Markdown pages, with every file of the repository that they link to

With IRONCLAD_RELEASE_URL and IRONCLAD_RELEASE_VERSION, the commands on the pages name that release.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
INDEX = Path("docs/README.md")
PLACEHOLDER_URL = "https://ironclad.example"
PLACEHOLDER_NOTE = re.compile(r"^> \*\*No release has been published yet.*\n\n", re.MULTILINE)

# Matches the text and the path of a link to a local file.
LINK = re.compile(r"\[([^\]]*)\]\((?![a-z]+:)([^)#\s]+)[^)]*\)")

# The default preprocessors would rename each README.md, but not the links to it.
BOOK_SETTINGS = """
[book]
title = "Ironclad"
language = "en"

[build]
create-missing = false
use-default-preprocessors = false

[output.html]
no-section-label = true
smart-punctuation = false
print.enable = false
fold.enable = true
playground.runnable = false
"""


def resolve(page, target):
    """Returns the path in the repository to which a link on `page` leads."""
    return Path(os.path.normpath(page.parent / target))


def files_under(root, directory):
    paths = (path.relative_to(root) for path in (root / directory).rglob("*") if path.is_file())
    return sorted(path for path in paths if "__pycache__" not in path.parts)


def title(page):
    heading = re.search(r"^# (.+)", page.read_text(), re.MULTILINE)
    return heading[1] if heading else page.name


def name_release(text):
    if url := os.environ.get("IRONCLAD_RELEASE_URL"):
        text = PLACEHOLDER_NOTE.sub("", text).replace(PLACEHOLDER_URL, url)
    version = os.environ.get("IRONCLAD_RELEASE_VERSION")
    return re.sub(r"\bVERSION=[0-9]\S*", f"VERSION={version}", text) if version else text


def copy(destination):
    """Copies the pages and what they link to. Returns the directories that they link to."""
    pending = [Path("README.md"), Path("LICENSE"), *files_under(REPOSITORY, "docs")]
    directories = set()

    while pending:
        path = pending.pop()
        if (destination / path).exists():
            continue
        (destination / path).parent.mkdir(parents=True, exist_ok=True)
        if path.suffix != ".md":
            shutil.copyfile(REPOSITORY / path, destination / path)
            continue

        text = (REPOSITORY / path).read_text()
        (destination / path).write_text(name_release(text))

        # The link checker reports the targets that do not exist.
        for target in (resolve(path, link) for _, link in LINK.findall(text)):
            if (REPOSITORY / target).is_dir() and target.parts[:1] not in [(), ("..",)]:
                directories.add(target)
                pending += files_under(REPOSITORY, target)
            elif (REPOSITORY / target).is_file() and target.parts[0] != "..":
                pending.append(target)

    return directories


def write_listing(source, directory):
    """Writes the page that a link to `directory` opens, because a static server lists no files."""
    lines = [f"# {directory}", ""]
    for path in files_under(source, directory):
        name = path.relative_to(directory)
        lines.append(f"- [{title(source / path) if path.suffix == '.md' else name}]({name})")
    (source / directory / "index.md").write_text("\n".join(lines) + "\n")


def table_of_contents(source):
    """Returns mdBook's SUMMARY.md, with the sections and the order of docs/README.md."""
    unlisted = [path for path in files_under(source, ".") if path.suffix == ".md"]
    lines = []

    def add(page, prefix, text=None):
        if page in unlisted:
            unlisted.remove(page)
            lines.append(f"{prefix}[{text or title(source / page)}]({page})")

    add(Path("README.md"), "")
    add(INDEX, "")
    for line in (source / INDEX).read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")

        for text, link in LINK.findall(line):
            page = resolve(INDEX, link)
            if (source / page).is_dir():
                page /= "index.md"
            add(page, "- ", text if page.name == "index.md" else None)

            if page.name in ("README.md", "index.md"):
                for chapter in [other for other in unlisted if other.parent == page.parent]:
                    add(chapter, "  - ")

    lines.append("\n- [Other pages]()")
    for page in list(unlisted):
        add(page, "  - ")
    return "\n".join(lines) + "\n"


def run(tool, *arguments):
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    binary = shutil.which(tool, path=cache / f"ironclad-{tool}/bin") or shutil.which(tool)
    if not binary:
        sys.exit(f"error: {tool} is missing. 'just docs' and deploy/test.sh install it.")
    if subprocess.run([binary, *arguments], check=False).returncode != 0:
        sys.exit(f"error: {tool} found the mistakes above. Fix them in the Markdown page of the same name.")


def build_site(destination):
    # mdBook empties the directory.
    if any(destination.glob("*")) and not (destination / "toc.html").exists():
        sys.exit(f"error: {destination} has other files. Pass a new directory.")

    with tempfile.TemporaryDirectory() as book:
        source = Path(book, "src")
        for directory in sorted(copy(source)):
            write_listing(source, directory)
        (source / "SUMMARY.md").write_text(table_of_contents(source))
        Path(book, "book.toml").write_text(BOOK_SETTINGS)
        run("mdbook", "build", "--dest-dir", destination, book)

    # The page for missing files has links from the server's root, which is unknown.
    (destination / "404.html").unlink()
    options = ["--offline", "--no-progress", "--include-fragments", "--index-files", "index.html"]
    run("lychee", *options, "--", *sorted(destination.rglob("*.html")))


if __name__ == "__main__":
    commands = {"site": build_site, "copy": copy}
    if len(sys.argv) != 3 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    commands[sys.argv[1]](Path(sys.argv[2]).resolve())
