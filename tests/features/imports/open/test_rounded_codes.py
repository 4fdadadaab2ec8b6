"""A row is rejected if a spreadsheet has rounded one of its codes."""

from typing import Annotated, Any

import pytest
from pydantic import BeforeValidator

from batchq import App

CODES = [f"{n}" for n in range(1000, 2200)]


def imported(tmp_path, annotation, cells, **options):
    """Return the codes that became jobs, and the reasons of the rejected rows."""
    app = App()

    @app.job
    def save(name: str, code: annotation): ...

    (path := tmp_path / "codes.csv").write_text("name;code\n" + "".join(f"item;{cell}\n" for cell in cells))
    with app.testing():
        reasons = [row[1] for row in app.import_file(path, save, **options).failed().rows]
        return [job.kwargs["code"] for job in app.jobs(state="pending")], reasons


@pytest.mark.parametrize("cell", ["4.00638E+12", "4,00638E+12", "4E+11", "1.2E+21"])
def test_rounded_code_rejects_its_row(tmp_path, cell):
    codes, [reason] = imported(tmp_path, str | None, ["1", cell, "2"])
    assert codes == ["1", "2"]
    assert reason.startswith(f"column code: a spreadsheet has rounded the number {cell}")


def test_rounded_code_is_found_after_the_first_rows(tmp_path):
    codes, reasons = imported(tmp_path, str, [*CODES, "4E+12"])
    assert (codes, len(reasons)) == (CODES, 1)


def test_key_is_checked_without_an_annotation(tmp_path):
    codes, reasons = imported(tmp_path, Any, ["1", "4E+12", "2"], name="codes", key="code")
    assert (codes, len(reasons)) == (["1", "2"], 1)


@pytest.mark.parametrize(
    ("annotation", "cells"),
    [
        (Any, ["1", "4E+12"]),
        (Annotated[str, BeforeValidator(str.strip)], ["1", "4E+12"]),
        (str, ["2.5E-03", "4.1E+12"]),
        (str, ["4e+12", "4E+10", "4E+22", "A4E+12"]),
    ],
)
def test_measurements_and_other_text_pass(tmp_path, annotation, cells):
    assert imported(tmp_path, annotation, cells) == (cells, [])
