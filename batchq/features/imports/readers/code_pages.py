"""Checks that a text which is not UTF-8 is Windows-1252, by comparing its words with the spelling of languages.

No library is used. Installing chardet changes how `requests` decodes responses, and charset-normalizer cannot tell
the Latin code pages apart in short cells.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from batchq.features.imports.readers.rows import InputRefused, shorten

#: For each code page, one pattern per language that matches a non-ASCII letter where that language uses it.
_WESTERN = (
    r"[àçéêëïôùüÿœ]|â(?![adjkvz])|î(?=[clmnt])|û(?=[clmnrt]|s?\b)|è(?=[^aeiou]{1,2}e|s\b|gu|qu)",  # French
    r"[äöüßé]",  # German
    r"[áéíóúñü]",  # Spanish
    r"[áàçéêíóôúü]|â(?=[mn])|ã(?=[eo]|s?\b)|õ(?=e)",  # Portuguese
    r"[àèéìòù]\b",  # Italian
    r"[àçéíïóúü]|[èò](?![aeou]|\b)|(?<=qu)è|(?<=r)ò\b",  # Catalan
    r"[áéëíïóöúü]|(?<=[cr])è(?=[cmr])",  # Dutch
    r"[åøé]|(?<!i)æ",  # Danish and Norwegian
    r"[åäöéšž]",  # Swedish and Finnish
    r"[äöüšž]|(?<!y)õ\B",  # Estonian
)
#: Also Faroese. The bytes of ð, ý and þ are Turkish letters too, so they count only in a text with a typical spelling.
_ICELANDIC = r"[áðéíóöøúýþ]|(?<!i)æ"
_TYPICALLY_ICELANDIC = re.compile(rb"[\xe1\xed\xf3\xfa]|(?<!i)\xe6|r\xf0[au]r|(?:[Gg]u|[Aa]u|[Ee]i)\xf0|\xdeor")
_OTHERS = {
    "cp1250": (
        r"[áčďéíňóřšťúůýž]|(?<=[bdfmnptv])ě",  # Czech
        r"[áäčďéíĺľňóôŕšťúýž]",  # Slovak
        r"[ąćęłńóśźż]",  # Polish
        r"[áéíóöőúüű]",  # Hungarian
        r"[čćđšž]",  # Croatian and Slovene
        r"[ăâîşţ]",  # Romanian
    ),
    "cp1254": (r"[âçîıöşûüİ]|\Bğ",),
    "cp1257": (r"[ąčęėįšūųž]", r"[āčēģīķļņšūž]"),
    "cp1251": (r"(?<![a-z])[а-яёіїєґўђјљњћџѓќѕ](?![a-z])",),  # noqa: RUF001
    "cp1253": (r"(?<![a-z])(?:[ΐά-ρσ-ώ]|ς\b)(?![a-z])",),  # noqa: RUF001
    "cp1255": (r"(?<![a-z])[א-ת](?![a-z])",),
    "cp850": _WESTERN,
    "mac-roman": _WESTERN,
}
_NOT_WESTERN = re.compile(
    rb"""
    [\x81\x8d\x8f\x90\x9d]                                  # undefined in Windows-1252
    | [\xc0-\xff]{4}                                        # a word in another script
    | (?<![A-Za-z])[\xa1-\xff]{2}[\xc0-\xff](?![A-Za-z])
    | [\x82-\x90\xa1-\xa9][\x80-\x90\xa1-\xff]
    | [A-Za-z][\x82-\x84\x86-\x89\x94\xa1-\xa8\xb1\xb3\xb6\xb9\xbe\xbf][a-z]   # a symbol inside a word
    | [a-z][\x8a\x8c\x8e\xc0-\xd6\xd8-\xde] | \x9f          # a capital inside a word
    | [A-Z]\x8e[a-z]
    """,
    re.VERBOSE,
)
#: Punctuation and symbols where Western text has them. They are no evidence for another code page.
_SYMBOLS = re.compile(
    rb"""
    [\x80\x85\x91-\x97\x99\xa0\xa9\xab\xad\xae\xb0\xb4\xb7\xbb]
    | (?<![A-Za-z\xc0-\xff])(?:[\x82\x84\xa1\xbf] | [\xa2-\xbe\xd7\xf7](?![A-Za-z\xc0-\xff]{2}))
    | (?<![A-Za-z\x80-\xff])[\x86\x87\x89]
    | \b(?:[NnMm][\xaa\xba] | [kcd]?m[\xb2\xb3])(?![A-Za-z])
    """,
    re.VERBOSE,
)
#: A symbol joined to a word, as in µmol, ½tsp or Avª. Other code pages have letters there, so it allows a warning.
_WITH_SYMBOL = re.compile(rb"[\xa2\xa5\xaa\xb5\xba\xbc-\xbe][A-Za-z]+|[A-Za-z]+\xaa")
_WORD = re.compile(rb"[A-Za-z\x80-\xff]+")
_MAX_WORDS = 1000
#: The encodings that a message offers, in no order of likelihood.
_OFFERED = (
    "cp1252 cp1250 cp1251 cp1253 cp1254 cp1255 cp1256 cp1257 cp1258 cp874 iso8859-2 iso8859-5 iso8859-7 iso8859-13 "
    "iso8859-15 koi8-r koi8-u cp437 cp850 cp852 cp866 mac-roman cp932 euc_jp gb18030 big5 cp949"
)
#: The numbers of words that a message shows in each encoding.
_MIN_SHOWN, _MAX_SHOWN = 2, 5


class _Rival(NamedTuple):
    #: A word that it reads differently.
    example: bytes
    is_likely: bool


def check_western(cells: list[bytes], warn: Callable[[str], None], *, has_utf8: bool) -> None:
    """Raise InputRefused if the cells are probably not Windows-1252, and warn if they may not be.

    A few short cells are weak evidence, so no other code page is used or recommended.
    """
    text = b"\n".join(cells)
    words = [word for word in dict.fromkeys(_WORD.findall(_SYMBOLS.sub(b" ", text))) if not word.isascii()]
    rival = _find_rival(words[:_MAX_WORDS])
    has_likely_rival = rival is not None and rival.is_likely
    if has_utf8 or has_likely_rival or _NOT_WESTERN.search(text):
        raise InputRefused(
            "The text is not UTF-8 and does not look like Windows-1252. Saving the file as UTF-8 or xlsx avoids "
            "this. Specify --encoding, with the name under which "
            f"these words read correctly, or with utf-8 to reject the invalid rows. {_readings(text, rival)}"
        )
    if rival:
        readings = _readings(text, rival, only_fitting=True)
        warn(f"encoding cp1252 is a guess. Specify --encoding if these words are right in another one. {readings}")


def _readings(text: bytes, rival: _Rival | None, *, only_fitting: bool = False) -> str:
    """Show a few words in each encoding in which the whole text is valid. Equal readings are shown once."""
    # In a multibyte encoding, the second byte of a character can be a digit or punctuation, but not a space.
    words = sorted(dict.fromkeys(text.split()), key=lambda word: rival is None or rival.example not in word)
    words = [word for word in words if not word.isascii()][:_MAX_WORDS]
    groups = _group_encodings(_decode_words(text, words), len(words))
    if only_fitting and rival:
        fits_example = partial(_fits, rival.example)
        groups = {read: names for read, names in groups.items() if any(map(fits_example, names))}
    shown_words = {" or ".join(names): " ".join(shorten(word, 20) for word in read) for read, names in groups.items()}
    return "; ".join(f"{names}: {read}" for names, read in shown_words.items())


def _decode_words(text: bytes, words: list[bytes]) -> dict[str, list[str]]:
    """Return the words in each encoding in which the whole text is valid."""
    decoded: dict[str, list[str]] = {}
    for name in _OFFERED.split():
        with suppress(UnicodeDecodeError):
            # Control characters, private ones and pieces of boxes show that the bytes mean something else.
            characters = set(text.decode(name)).difference(map(chr, range(128)))
            if not any(unicodedata.category(c) in ("Cc", "Co") or "\u2500" <= c <= "\u259f" for c in characters):
                decoded[name] = [word.decode(name) for word in words]
    return decoded


def _group_encodings(decoded: dict[str, list[str]], word_count: int) -> dict[tuple[str, ...], list[str]]:
    """Choose the words to show, and return each reading of them with the encodings that give it."""
    groups: dict[tuple[str, ...], list[str]] = {(): list(decoded)}
    shown = 0
    for place in range(word_count):
        split: dict[tuple[str, ...], list[str]] = {}
        for start, names in groups.items():
            for name in names:
                split.setdefault((*start, decoded[name][place]), []).append(name)
        # A further word is shown only if it tells encodings apart.
        if shown < _MIN_SHOWN or (len(split) > len(groups) and shown < _MAX_SHOWN):
            groups, shown = split, shown + 1
    return groups


def _fits(word: bytes, encoding: str) -> bool:
    return encoding == "cp1252" or any(_spelled([word], encoding, language) for language in _OTHERS.get(encoding, ()))


class _WesternReading(NamedTuple):
    """How well Windows-1252 explains some words."""

    #: The most words that a single language spells.
    in_one_language: int
    in_any_language: set[bytes]
    #: Those words, and the ones that are plausible for another reason, such as a symbol.
    explained: set[bytes]


def _read_as_western(words: list[bytes]) -> _WesternReading:
    by_language = [_spelled(words, "cp1252", language) for language in _WESTERN]
    in_one_language = max(map(len, by_language))
    in_any_language = set().union(*by_language)
    explained = in_any_language | set(filter(_WITH_SYMBOL.fullmatch, words))
    if any(map(_TYPICALLY_ICELANDIC.search, words)):
        icelandic = _spelled(words, "cp1252", _ICELANDIC)
        explained |= icelandic
        in_any_language |= set(filter(_TYPICALLY_ICELANDIC.search, icelandic))
        in_one_language = max(in_one_language, len(icelandic))
    return _WesternReading(in_one_language, in_any_language, explained)


def _read_differently(words: list[bytes], encoding: str) -> list[bytes]:
    """Return the words that have other characters in this encoding than in Windows-1252."""
    return [word for word in words if word.decode(encoding, "replace") != word.decode("cp1252", "replace")]


def _find_rival(words: list[bytes]) -> _Rival | None:
    """Return the code page that fits the words best, among those that read them differently and fit well enough."""
    western = _read_as_western(words)
    readings = [(name, _spelled(words, name, language)) for name in _OTHERS for language in _OTHERS[name]]
    for name, spelled in sorted(readings, key=lambda reading: -len(reading[1])):
        differing = _read_differently(words, name)
        evidence = [word for word in differing if word in spelled]
        if not evidence or 2 * len(evidence) < len(differing):
            continue
        not_western = [word for word in evidence if word not in western.in_any_language]
        if not_western or len(spelled) >= western.in_one_language:
            # A list of names has several Western languages, so a refusal needs more words than all of them explain.
            is_likely = len(evidence) > 1 and len(spelled) > len(western.explained)
            return _Rival((not_western or evidence)[0], is_likely)
    return None


def _spelled(words: list[bytes], encoding: str, language: str) -> set[bytes]:
    """Return the words whose non-ASCII characters all fit the language, and that have no stray capital."""
    letters = re.compile(language, re.IGNORECASE)
    spelled = set()
    for word in words:
        text = word.decode(encoding, "replace")
        has_usual_case = text[1:] == text[1:].lower() or text.isupper()
        if has_usual_case and letters.sub("", text).isascii():
            spelled.add(word)
    return spelled
