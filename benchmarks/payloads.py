"""Generated job arguments of realistic sizes. Each call returns the same values for the same number.

`push` and `pull_request` resemble GitHub's webhooks in their size, nesting and number of URLs. This module uses only
the standard library, because the environments of other job queues import it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any

Payload = dict[str, Any]

_SITE, _API = "https://example.com", "https://api.example.com"
_PROJECT = "sample-team/storefront"
_TIME = "2026-01-15T09:30:00Z"


def order(number: int = 0) -> Payload:
    """Return an order of 1.5 KB, with many short values and no URL."""
    lines = [
        {"sku": f"ITEM-{n:04}", "name": f"Catalog article {n}", "quantity": n + 1, "price": 12.5, "gift": False}
        for n in range(16)
    ]
    customer = {"id": 70_000 + number, "email": "customer@example.com"}
    return {"type": "order.paid", "id": 500_000 + number, "customer": customer, "lines": lines}


def push(number: int = 0) -> Payload:
    """Return an event of 7 KB."""
    before, after = _hash(number), _hash(number + 1)
    return {
        "ref": "refs/heads/main",
        "before": before,
        "after": after,
        **_flags(4),
        "compare": f"{_SITE}/{_PROJECT}/compare/{before[:12]}...{after[:12]}",
        "commits": [_commit(after)],
        "repository": _repository(),
        "pusher": _author(),
        "sender": _account(number),
    }


def pull_request(number: int = 0) -> Payload:
    """Return an event of 21 KB."""
    url = f"{_API}/repos/{_PROJECT}/pulls/{number}"
    request = {
        "url": url,
        "id": 300_000_000 + number,
        "node_id": _hash(number)[:32],
        **_links(url, 8),
        "title": "Show the delivery date in the basket",
        "user": _account(number),
        "created_at": _TIME,
        "statuses_url": f"{_API}/repos/{_PROJECT}/statuses/{_hash(number)}",
        "head": _branch("delivery-date", number),
        "base": _branch("main", number + 1),
        "links": {name: {"href": link} for name, link in _links(url, 8).items()},
        **_flags(14),
        **_counts(8),
    }
    return {
        "action": "opened",
        "number": number,
        "pull_request": request,
        "repository": _repository(),
        "sender": _account(number),
    }


PAYLOADS: dict[str, Callable[[int], Payload]] = {"order": order, "push": push, "pull_request": pull_request}


def _repository() -> Payload:
    return {
        "id": 180_000_001,
        "node_id": _hash(-1)[:32],
        "name": _PROJECT.partition("/")[2],
        "full_name": _PROJECT,
        "private": False,
        "owner": _account(-1),
        "html_url": f"{_SITE}/{_PROJECT}",
        **_links(f"{_API}/repos/{_PROJECT}", 39),
        "search_url": f"{_API}/repos/{_PROJECT}/search{{?since,page}}",
        "ssh_url": f"git@example.com:{_PROJECT}.git",
        "created_at": _TIME,
        "updated_at": _TIME,
        **_counts(10),
        **_flags(18),
    }


def _account(number: int) -> Payload:
    account_id = 20_000_001 + number
    return {
        "login": f"user{account_id}",
        "id": account_id,
        "node_id": _hash(account_id)[:20],
        "avatar_url": f"https://avatars.example.com/u/{account_id}?v=4",
        **_links(f"{_API}/users/{account_id}", 11),
        "type": "User",
        **_flags(2),
    }


def _branch(name: str, number: int) -> Payload:
    return {"ref": name, "sha": _hash(number), "user": _account(number), "repo": _repository()}


def _commit(sha: str) -> Payload:
    return {
        "id": sha,
        "message": "Show the delivery date in the basket",
        "timestamp": _TIME,
        "url": f"{_SITE}/{_PROJECT}/commit/{sha}",
        "author": _author(),
        "committer": _author(),
        "modified": ["shop/basket.py", "tests/test_basket.py"],
    }


def _author() -> Payload:
    return {"name": "sample-team", "email": "sample-team@example.com"}


def _links(base: str, count: int) -> Payload:
    endings = ("", "{/id}")
    return {f"part_{n}_url": f"{base}/part-{n}{endings[n % 2]}" for n in range(count)}


def _flags(count: int) -> Payload:
    return {f"option_{n}": (False, True, None)[n % 3] for n in range(count)}


def _counts(count: int) -> Payload:
    return {f"count_{n}": n for n in range(count)}


def _hash(number: int) -> str:
    return hashlib.blake2b(str(number).encode(), digest_size=20).hexdigest()
