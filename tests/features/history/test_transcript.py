"""Progress bars, cursor movements and colors in a run's log."""

import pytest
from tqdm import tqdm

from batchq.core.reporting.transcript import MAX_BARS, Transcript


class Stream:
    def __init__(self):
        self.transcript = Transcript()

    def write(self, text):
        self.transcript.write(text.encode())

    def flush(self):
        pass


@pytest.mark.parametrize(
    ("writes", "lines"),
    [
        (["first\n", *(f"\r{n}%" for n in range(1001)), "\n", "last"], ["first", "1000%", "last"]),
        (["first\n", *(f"{n}%\r" for n in range(1001))], ["first", "1000%"]),
        (["a\r\nb\r", "\n", "c\r\n"], ["a", "b", "c"]),
        (["\x1b[1;31mred\x1b[0m \x1b]8;;http://a\x1b\\link\x1b]8;;\x07\n"], ["red link"]),
        (["first\na 0\nb 0\n", *(f"\x1b[2A\x1b[2Ka {n}\nb {n}\n" for n in range(500))], ["first", "a 499", "b 499"]),
        (["first\n", *(f"\x1b[2K\x1b[1G{n}" for n in range(500))], ["first", "499"]),
        (["wait |", *["\b/", "\b-"] * 2000], ["wait -"]),
        (["\r50%", "skipped", "\n", "\r60%"], ["50%", "skipped", "60%"]),
        (["\x1b[9999A", "\x1b[99999999A", "text"], ["text"]),
        ([f"{n}\n" for n in range(1000)], [str(n) for n in range(980, 1000)]),
        (["\rhttps://ann:" + "hunter2" * 20_000 + "@example.org 5%"], ["… 5%"]),
    ],
)
def test_output_is_kept_as_a_terminal_shows_it(writes, lines):
    stream = Stream()
    for text in writes:
        stream.write(text)
    assert stream.transcript.lines() == lines


@pytest.mark.parametrize("leave", [True, False])
def test_nested_tqdm_bars_displace_no_message(leave):
    stream = Stream()
    options = {"file": stream, "mininterval": 0, "miniters": 1, "colour": "green"}
    print("starts", file=stream)
    for page in tqdm(range(200), desc="pages", **options):
        for row in tqdm(range(2), desc="rows", leave=leave, **options):
            if (page, row) == (5, 1):
                print("printed", file=stream)
                stream.transcript.log(b"logged")
            if (page, row) == (9, 0):
                tqdm.write("written", file=stream)
    lines = stream.transcript.lines()
    assert [line for line in lines if "|" not in line] == ["starts", "printed", "logged", "written"]
    assert len(lines) <= 4 + MAX_BARS
    assert lines[-1].startswith("pages: 100%")


def test_log_record_cannot_overwrite_earlier_lines():
    transcript = Transcript()
    transcript.log(b"first")
    transcript.log(b"name \x1b[A\x1b[2Kann\rbob")
    assert transcript.lines() == ["first", "name ann", "bob"]
