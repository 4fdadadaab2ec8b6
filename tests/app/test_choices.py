"""Django's choices in arguments and results, and the advice for metadata that is not JSON."""

from uuid import uuid4

import pytest
from django.db.models import IntegerChoices, TextChoices

from batchq import App, ConfigError, Middleware, current_job


class Status(TextChoices):
    PAID = "paid", "Paid in full"


class Level(IntegerChoices):
    HIGH = 3


@pytest.fixture
def app():
    with App("memory:") as app, app.testing(raises=True):
        yield app


@pytest.mark.parametrize("member", [Status.PAID, Level.HIGH])
@pytest.mark.parametrize("beside", [None, b"needs a tag"])
def test_member_without_an_annotation_arrives_as_its_value(app, member, beside):
    @app.job(result=True)
    def echo(value):
        return repr(value), {"state": member}, beside

    expected = [repr([member.value, beside]), {"state": member.value}, beside]
    assert repr(echo.enqueue([member, beside]).result()) == repr(expected)


def test_annotated_member_keeps_its_class(app):
    @app.job(result=True)
    def rate(status: Status, counts: dict[Status, Level], text: str) -> Level:
        assert (status.label, type(text)) == ("Paid in full", str)
        return counts[status]

    assert rate.enqueue(Status.PAID, {Status.PAID: Level.HIGH}, Status.PAID).result() is Level.HIGH


def test_result_of_a_step_keeps_its_class(app):
    @app.job(result=True)
    def pay():
        order = current_job().step("pay", lambda: {"status": Status.PAID})
        current_job().sleep("replay", 1)
        return order["status"].label

    assert pay.enqueue().result() == "Paid in full"


def test_advice_for_metadata_names_no_annotation(app, tmp_path):
    class Tenant(Middleware):
        def before_enqueue(self, job):
            job.metadata["tenant"] = uuid4()

    advice = r"metadata.tenant: UUID is not a JSON type; send str\(value\)$"
    (tmp_path / "rows.csv").write_text("a,b\n1,2\n")
    save = app.job(name="save")(lambda a, b: None)
    with pytest.raises(ConfigError, match=advice):
        app.import_file(tmp_path / "rows.csv", save, metadata={"tenant": uuid4()})
    app.add_middleware(Tenant())
    with pytest.raises(TypeError, match=advice):
        save.enqueue(1, 2)
