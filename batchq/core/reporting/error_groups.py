"""Decides which errors are alike, by removing the data that differs from job to job."""

import re
from functools import lru_cache
from hashlib import sha256

#: This many characters of an error's first line, without its data, distinguish error groups.
MAX_LENGTH = 160
#: The rest of a longer line is ignored, which bounds the time that the patterns take.
MAX_EXAMINED = 2000

_QUOTED = r"""(?:'[^']*'|"[^"]*")"""
#: Each pattern's first group is kept. A pattern is tried only if the line contains one of the texts before it.
#: The patterns are compiled at their first use, because producers import this module too.
_DATA = (
    # The id of a lost worker, which is host.boot.pid.random.
    (("worker ",), r"(\bworker )\S*\.[0-9a-f]{8}\.\d+\.\w{8,9}\b"),
    # URLs and email addresses.
    (("://", "url: /"), r"""(?:\b[a-z]{2,12}://|(\burl: )/)[^\s'"<>]*"""),
    (("@",), r"()(?<![\w.+%-])[\w.+%-]+@[\w-]+(?:\.[\w-]+)+"),
    # Host names. Other dotted names are usually modules or attributes, which tell faults apart.
    (("host",), r"""(\bhost(?:=['"]?| (?=[\w-]+\.\w)))[\w.-]+"""),
    ((".com", ".org", ".net", ".internal"), r"()(?<![\w.'-])(?:[\w-]+\.)+(?:com|org|net|internal)\b(?!\.\w)"),
    # The name of a file in an absolute path. Its directory is kept.
    (("/",), r"((?<![\w/.-])/(?:[\w.-]+/)+)[\w.-]+\.\w+(?![\w/])"),
    # The input in Python's own conversion errors. Other quoted text, as in a KeyError, usually names the fault.
    (("'", '"'), rf"(with base \d+: |string to float: |isoformat string: |^time data ){_QUOTED}"),
    ((" is not a valid ",), rf"()^{_QUOTED}(?= is not a valid )"),
)
# Ids come before numbers, so that a mix of digits and letters is replaced as a whole.
_NUMBERS = re.compile(
    r"0x[0-9a-fA-F]+|[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|\b(?=\w*\d)\w{16,}\b|\d+(?:[.:,]\d+)*"
)
#: Unlike other numbers, this tells faults apart. These are the forms of batchq, urllib, httpx and requests.
_HTTP_STATUS = re.compile(r"(?:HTTP(?: Error)? |error ')([1-5]\d\d)\b|^([45]\d\d) (?:Client|Server) Error")
_ONES = bytes.maketrans(b"0123456789", b"1111111111")


def error_group(queue: str, handler: str, kind: str, message: str) -> str:
    """Return an id that is equal for errors of one queue, handler and class whose messages differ only in data."""
    if status := _HTTP_STATUS.search(message, 0, MAX_LENGTH):
        kind = f"{kind} {status[1] or status[2]}"
    # All digits are treated alike, except for the zero of 0x. Replacing them first lets errors share the cache.
    return _group_id(queue, handler, kind, message.encode(errors="replace").replace(b"0x", b"\xff").translate(_ONES))


@lru_cache(maxsize=2048)
def _group_id(queue: str, handler: str, kind: str, message: bytes) -> str:
    parts = (queue, handler, kind, _without_data(message.replace(b"\xff", b"0x").decode()))
    return sha256("\0".join(parts).encode("utf-8", "backslashreplace")).hexdigest()[:8]


def _without_data(message: str) -> str:
    """Return the first line of a message, with # in place of its data."""
    line = message.strip().partition("\n")[0][:MAX_EXAMINED]
    for texts, pattern in _DATA:
        if any(map(line.__contains__, texts)):
            line = re.sub(pattern, r"\1#", line)
    return _NUMBERS.sub("#", line)[:MAX_LENGTH]
