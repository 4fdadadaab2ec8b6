"""A pydantic release that lacks the options with which models are converted."""

import pydantic
import pytest

from batchq import App


class Order(pydantic.BaseModel):
    number: int


@pytest.mark.parametrize("version", ["1.10.22", "2.9.2", "2.10.6"])
def test_error_names_the_needed_version(monkeypatch, version):
    monkeypatch.setattr(pydantic, "VERSION", version)
    app, shipped = App("memory:"), []

    def ship(order: Order):
        shipped.append(order)

    plain = app.job(ship)
    validated = app.job(name="validated", validate=True)(ship)
    message = f"pydantic 2.12 or later, but {version} is installed"
    with app.testing(inline=True):
        with pytest.raises(TypeError, match=message):
            plain.enqueue(Order(number=1))
        assert message in app.get(validated.enqueue({"number": 2}).id).errors[0]["error"]
        assert message in app.get(plain.enqueue({"number": 3}).id).errors[0]["error"]
    assert shipped == []
