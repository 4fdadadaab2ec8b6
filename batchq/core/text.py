"""Text helpers shared by several layers."""

from __future__ import annotations


def utf8(text: str) -> str:
    """Escape characters that UTF-8 cannot encode, such as the surrogates in an undecodable path."""
    return text.encode("utf-8", "backslashreplace").decode()
