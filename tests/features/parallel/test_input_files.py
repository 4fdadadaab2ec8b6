"""Saved results follow the files from which they were computed."""

import functools
import os
import subprocess
from pathlib import Path

import pytest

from batchq import ConfigError
from batchq.features.parallel import input_files
from batchq.features.parallel.saved_results import open_saved_results

# The audit hook that this installs cannot be removed, and would slow the other tests of the default set.
pytestmark = pytest.mark.gate


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b", "rates", "c.py"):
        Path(name).write_text(name)


def computed(function, items):
    """Do a resumed map's work in this process, and return the items that had no result."""
    found = []
    with open_saved_results("run", abs) as saved:
        for item in items:
            if not saved.has(name := saved.name_of((item,))):
                found.append(item)
                saved.writer.save(name, *input_files.call_and_stamp(lambda item=item: function(item), (item,)))
    return found


def read(path):
    return Path(path).read_text()


def read_natively(path):
    return subprocess.check_output(["cat", path])


@pytest.mark.parametrize(
    "function", [read, read_natively, lambda path: read(path) * 10_000], ids=["", "native", "large"]
)
@pytest.mark.parametrize("kind", [str, Path])
def test_only_the_item_of_a_changed_file_is_computed_again(function, kind):
    items = [kind("a"), kind("b"), kind("c.py")]
    computed(function, items)
    for item in items[1:]:
        Path(item).write_text("changed")
        assert computed(function, items) == [item]
        assert computed(function, items) == []


def test_change_that_keeps_the_size_and_the_time_is_found():
    computed(read, "a")
    status = os.stat("a")
    while os.stat("a").st_ctime_ns == status.st_ctime_ns:
        Path("a").write_text("z")
        os.utime("a", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert computed(read, "a") == ["a"]


def test_copied_or_removed_file_has_not_changed():
    computed(read, "ab")
    os.utime("a", (1, 1))
    os.unlink("b")
    assert computed(read, "ab") == []


def test_large_file_is_compared_by_its_size_and_time(monkeypatch):
    monkeypatch.setattr(input_files, "MAX_DIGEST_BYTES", 0)
    computed(read, "ab")
    os.utime("a", (1, 1))
    os.chmod("b", 0o600)
    assert computed(read, "ab") == ["a"]


def test_file_that_is_edited_after_the_call_has_read_it_has_changed():
    def read_during_edit(_):
        text = read("rates")
        subprocess.run("echo more >> rates", shell=True, check=True)
        return text

    computed(read_during_edit, [1])
    with pytest.raises(ConfigError, match="before a change to rates"):
        computed(read_during_edit, [1])


def test_file_that_the_function_caches_is_part_of_the_function():
    rates = functools.cache(lambda: read("rates"))
    computed(lambda _: rates(), [1, 2])
    Path("rates").write_text("changed")
    with pytest.raises(ConfigError, match="before a change to rates"):
        computed(abs, [1, 2])


def test_item_names_its_file_however_the_call_spells_the_path():
    computed(lambda path: read(Path(path).resolve()), "ab")
    Path("b").write_text("changed")
    assert computed(read, "ab") == ["b"]


def test_item_is_computed_again_after_any_change_in_the_folder_that_it_names():
    def total(folder):
        Path(folder, "total").write_text("".join(map(read, Path(folder).rglob("*.txt"))))

    for name in ("north/old/1.txt", "south/1.txt"):
        Path(name).parent.mkdir(parents=True)
        Path(name).touch()
    computed(total, items := ["north", "south"])
    assert computed(total, items) == []
    for change in (
        Path("north/2.txt").touch,
        Path("north/old/2.txt").touch,
        lambda: Path("north/2.txt").write_text("5"),
    ):
        change()
        assert computed(total, items) == ["north"]


@pytest.mark.parametrize("finish", [Path.unlink, lambda path: path.rename("finished")], ids=["deletes", "moves"])
def test_call_that_empties_its_folder_keeps_its_result(finish):
    def load(folder):
        for path in Path(folder).glob("*"):
            finish(path)

    os.mkdir("north")
    Path("north/1.txt").touch()
    computed(load, ["north"])
    assert computed(load, ["north"]) == []
    Path("north/2.txt").touch()
    assert computed(load, ["north"]) == ["north"]


def test_listed_folder_is_part_of_the_function_unless_calls_write_to_it(monkeypatch):
    def convert(number):
        import late  # noqa: F401

        Path(f"out/{number}").write_text(str(len(os.listdir("in")) + len(os.listdir("out"))))

    for folder in ("in", "out"):
        os.mkdir(folder)
    Path("late.py").touch()
    monkeypatch.syspath_prepend(os.getcwd())
    computed(convert, [1, 2])
    Path("beside the script").touch()
    assert computed(convert, [1, 2]) == []
    Path("in/new").touch()
    with pytest.raises(ConfigError, match="before a change to in/"):
        computed(convert, [1, 2])
    os.unlink("run/function.json")
    assert computed(convert, [1, 2]) == computed(convert, [1, 2]) == []


def test_shared_file_is_part_of_the_function_until_its_change_is_accepted():
    def convert(_):
        return read("rates")

    computed(convert, [1, 2])
    for text in ("second", "third"):
        Path("rates").write_text(text)
        with pytest.raises(ConfigError, match="before a change to rates"):
            computed(convert, [1, 2])
        os.unlink("run/function.json")
        assert computed(convert, [1, 2]) == []
        os.utime("rates", (1, 1))
        assert computed(convert, [1, 2]) == []


def test_file_that_only_some_calls_write_is_an_output():
    def check(item):
        if item[0]:
            with open(item[1], "a") as errors:
                errors.write("bad")

    items = [(False, "a"), (True, "a")]
    computed(check, items)
    assert computed(check, items) == []


def test_file_that_is_opened_for_updating_is_an_input_unless_a_call_changes_it():
    def update(path):
        with open(path, "r+") as file:
            file.read()
            file.write("more" if path == "b" else "")

    computed(update, "ab")
    for path in "ab":
        Path(path).write_text("changed")
    assert computed(update, "ab") == ["a"]


def test_file_that_calls_replace_is_an_output():
    def update_cache(path):
        Path("new").write_text(read("rates") + path)
        os.replace("new", "rates")

    computed(update_cache, "ab")
    assert computed(update_cache, "ab") == []


def test_new_file_in_the_place_of_a_moved_input_is_computed():
    def archive(path):
        os.rename(path, f"done-{path}")

    computed(archive, "ab")
    Path("a").write_text("the next delivery")
    assert computed(archive, "ab") == ["a"]


def test_item_may_have_cycles_and_texts_that_cannot_be_paths():
    item = ["x" * 10_000, "\0", "\ud800", {"path": "a"}]
    item.append(item)
    assert list(input_files.call_and_stamp(lambda: None, (item,))[1]) == ["a"]
