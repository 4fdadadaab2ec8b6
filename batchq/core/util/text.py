"""Text helpers shared by several layers."""

from collections.abc import Sequence

#: The maximum length of an error message, in characters.
MAX_MESSAGE = 4000

_CONTROLS = {
    code: chr(code).encode("unicode_escape").decode()
    # C0 and C1 controls, and the characters that override the direction of text.
    for code in (*range(0x20), *range(0x7F, 0xA0), *range(0x202A, 0x202F), *range(0x2066, 0x206A))
    if chr(code) not in "\n\t"
}


def escape_controls(text: str) -> str:
    """Escape the characters that a terminal would act on, except newlines and tabs."""
    return text.translate(_CONTROLS)


def abridge(text: str, limit: int = MAX_MESSAGE) -> str:
    """Shorten a message in the middle, because it starts with the problem and ends with the advice."""
    if len(text) <= limit:
        return text
    keep = (limit - 50) // 2
    return f"{text[:keep]} [... {len(text) - 2 * keep} characters omitted ...] {text[-keep:]}"


def utf8(text: str) -> str:
    """Escape characters that UTF-8 cannot encode, such as the surrogates in an undecodable path."""
    return text.encode("utf-8", "backslashreplace").decode()


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def span(ms: float, *, tenths: bool = False, separator: str = "") -> str:
    """Format a duration with at most two units: 850ms, 12s, 5m10s, 4d2h. `tenths` gives 1.2s below ten seconds."""
    ms = max(0, int(ms))
    if ms < 1000:
        return f"{ms}ms"
    if tenths and ms < 9950:
        return f"{ms / 1000:.1f}s".replace(".0s", "s")
    seconds = ms // 1000
    for unit, size, lower, part in (("d", 86400, "h", 3600), ("h", 3600, "m", 60), ("m", 60, "s", 1)):
        if seconds >= size:
            rest = seconds % size // part
            return f"{seconds // size}{unit}" + (f"{separator}{rest}{lower}" if rest else "")
    return f"{seconds}s"


def class_name(kind: type) -> str:
    """Return an exception class's name as a traceback shows it."""
    return (
        kind.__qualname__ if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}.{kind.__qualname__}"
    )


def near(word: str, known: Sequence[str]) -> str:
    """Return a "Did you mean ...?" suffix, or "" if no known word is similar."""
    from difflib import get_close_matches

    found = get_close_matches(word, known, n=3)
    return f" Did you mean {' or '.join(found)}?" if found else ""
