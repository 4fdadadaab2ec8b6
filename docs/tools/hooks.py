"""MkDocs hooks that include files from outside docs/."""

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parents[2]

#: Links to files outside docs/, and their pages on the site.
_ELSEWHERE = {
    "../spool/FORMAT.md": "reference/spool-format.md",
    "../ARCHITECTURE.md": "reference/architecture.md",
    "../CHANGELOG.md": "project/changelog.md",
    "../SECURITY.md": "project/security.md",
    "../CONTRIBUTING.md": "project/contributing.md",
}


def on_files(files: Files, config: Any) -> Files:
    """Add the pages from outside docs/, the deployment files and the examples."""
    for source, page in _ELSEWHERE.items():
        files.append(File.generated(config, page, content=(ROOT / source.removeprefix("../")).read_text("utf-8")))
    for folder in ("deploy", "examples"):
        for path in sorted((ROOT / folder).rglob("*")):
            if path.is_file() and (path.parent.name == folder or path.suffix in (".py", ".md")):
                files.append(File.generated(config, str(path.relative_to(ROOT)), content=path.read_bytes()))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Rewrite links to repository files so that they work on the site."""
    up = "../" * page.file.src_uri.count("/")

    def lead(match: re.Match[str]) -> str:
        target, hash_, anchor = match[1].removeprefix(up).partition("#")
        if target in _ELSEWHERE:
            return f"]({up}{_ELSEWHERE[target]}{hash_}{anchor})"
        if target.startswith(("../deploy", "../examples")):
            name = target.removeprefix("../").rstrip("/")
            # A directory has no page, so link to its README or its first Python file.
            path = ROOT / name
            if (path / "README.md").is_file():
                name = f"{name}/README.md"
            elif path.is_dir():
                name = f"{name}/{min(path.glob('*.py')).name}"
            return f"]({up}{name})"
        return match[0]

    if page.file.src_uri in _ELSEWHERE.values():
        # These links are relative to the repository root.
        return re.sub(r"\]\((?!https?:|#)([^)]+)\)", _from_top(page), markdown)
    return re.sub(r"\]\((\.\./[^)]+)\)", lead, markdown)


def on_page_content(html: str, page: Any, config: Any, files: Files) -> str:
    """Mark the flags in inline code, because a browser would break a line after any of their hyphens."""

    def mark_flags(code: re.Match[str]) -> str:
        return re.sub(r"(?<=[ >])--?\w[\w-]*", r'<span class="flag">\g<0></span>', code[0])

    return re.sub(r"<code>[^<\n]+</code>", mark_flags, html)


def _from_top(page: Any) -> Any:
    def lead(match: re.Match[str]) -> str:
        target, hash_, anchor = match[1].partition("#")
        name = _ELSEWHERE.get(f"../{target}", target.removeprefix("docs/"))
        return f"](../{name}{hash_}{anchor})"

    return lead
