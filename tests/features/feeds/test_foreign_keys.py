"""Related feeds with real foreign keys."""

import pytest

from batchq import App
from batchq.features.feeds.actions import find_feed, request_run
from batchq.features.feeds.status import list_feeds
from tests.support.dependencies import require

DJANGO_APP = """
from django.db import connection, models
from batchq.features.feeds import declared

declared._PARENT_WAIT_S = 0.05

def define_models():
    global Region, City

    class Region(models.Model):
        class Meta:
            app_label = "app"

    class City(models.Model):
        region = models.ForeignKey(Region, models.CASCADE)

        class Meta:
            app_label = "app"

@app.on_worker_start
def create_tables():
    define_models()
    with connection.schema_editor() as editor:
        editor.create_model(Region)
        editor.create_model(City)

@app.job
def save_region(id: int):
    Region.objects.get_or_create(id=id)

@app.job
def delete_region(id: int):
    Region.objects.filter(id=id).delete()

@app.job(max_attempts=1)
def save_city(id: int, region: int):
    City.objects.update_or_create(id=id, defaults={"region_id": region})

often = {"key": "id", "every": 0.1, "min_age": 0}
regions = app.feed("regions", save_region, on_removed=delete_region, files="regions-*.csv", **often)
app.feed("cities", save_city, files="cities-*.csv", after=regions, **often)
"""


def write(path, *lines):
    (draft := path.with_name("draft")).write_text("".join(f"{line}\n" for line in lines))
    return draft.replace(path)


@pytest.mark.parametrize("rig", ["spool"], indirect=True)
def test_cities_that_django_has_deleted_return_with_their_region(rig, postgres):
    def cities_are(state, count):
        feeds = {feed.name: feed.state for feed in list_feeds(rig.store)}
        if feeds != {"regions": "current", "cities": state}:
            return False
        return postgres.execute("SELECT count(*) FROM app_city") == [(count,)]

    require("django")
    rig.use_django(
        f'DATABASES = {{"default": {{"ENGINE": "django.db.backends.postgresql", "NAME": "{postgres.name}"}}}}'
    )
    rig.app(DJANGO_APP)
    write(rig.folder / "cities-2026-01-01.csv", "id,region", *(f"{number},{number % 3}" for number in range(6)))
    rig.start(**postgres.env)
    for day, regions, state, count in [(1, "012", "current", 6), (2, "01", "incomplete", 4), (3, "012", "current", 6)]:
        write(rig.folder / f"regions-2026-01-0{day}.csv", "id", *regions)
        rig.until(lambda state=state, count=count: cities_are(state, count), f"day {day} leaves {count} cities")


def test_restricted_removal_dies_and_completes_once_the_children_have_left(postgres, tmp_path):
    postgres.execute("CREATE TABLE regions (id int PRIMARY KEY)")
    postgres.execute("CREATE TABLE cities (id int PRIMARY KEY, region int REFERENCES regions ON DELETE RESTRICT)")
    app = App()

    @app.job
    def save_region(id: int):
        postgres.execute("INSERT INTO regions VALUES (%s) ON CONFLICT DO NOTHING", (id,))

    @app.job(max_attempts=1)
    def delete_region(id: int):
        postgres.execute("DELETE FROM regions WHERE id = %s", (id,))

    @app.job
    def save_city(id: int, region: int):
        postgres.execute("INSERT INTO cities VALUES (%s, %s) ON CONFLICT DO NOTHING", (id, region))

    @app.job
    def delete_city(id: int):
        postgres.execute("DELETE FROM cities WHERE id = %s", (id,))

    def states():
        jobs.run_for("6m")
        return [feed.status().state for feed in (regions, cities)]

    regions = app.feed("regions", save_region, key="id", on_removed=delete_region, files=tmp_path / "regions.csv")
    cities = app.feed("cities", save_city, key="id", on_removed=delete_city, files=tmp_path / "c.csv", after=regions)
    with app.testing() as jobs:
        write(tmp_path / "regions.csv", "id", 1, 2)
        write(tmp_path / "c.csv", "id,region", "10,1", "20,2")
        assert states() == ["current", "current"]
        write(tmp_path / "regions.csv", "id", 1)
        write(tmp_path / "c.csv", "id,region", "10,1")
        assert states() == ["incomplete", "current"]
        request_run(app.store, find_feed(app.store, "regions"))
        assert states() == ["current", "current"]
    assert postgres.execute("SELECT regions.id, cities.id FROM regions FULL JOIN cities ON region = regions.id") == [
        (1, 10)
    ]
