"""An MkDocs hook that makes the site's search lead to the guides."""

from typing import Any

#: Words that readers search for, by the guide that answers them.
_TERMS = {
    "deploy.md": ["daemon", "service", "supervisor"],
    "jobs.md": ["priority", "countdown", "revoke"],
    "limits.md": ["lock", "mutex", "throttle"],
    "operating.md": ["length", "backlog"],
    "production.md": ["production", "checklist"],
    "schedules.md": ["periodic", "recurring", "cron"],
    "unique.md": ["duplicate", "deduplication"],
}
_NOT_SEARCHED = (
    "internals/",
    "project/changelog",
    "reference/architecture",
    "reference/spool-format",
)


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    name = page.file.src_uri
    if name.startswith(_NOT_SEARCHED):
        page.meta["search"] = {"exclude": True}
    # The search ranks a page's tags above any title or text.
    page.meta["tags"] = _TERMS.get(name, [])
    return markdown
