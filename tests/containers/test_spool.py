"""A spool on a volume keeps its jobs, and one without a volume is reported."""

import json

from tests.containers.engine import STATE, free_port, until


def findings_about_the_spool(container):
    lines = container.execute("batchq", "doctor", "--json", check=False).stdout.splitlines()
    return [one["text"] for one in map(json.loads, lines) if one["about"] == "spool" and one["level"] != "ok"]


def test_new_volume_keeps_jobs_and_the_state_of_imports(host):
    volume = host.volume()
    script = "printf 'name,seconds\\na,0\\n' >/tmp/rows.csv && batchq import /tmp/rows.csv --job nap"
    first = host.start(volume, network="none", command=["sh", "-c", script])
    assert first.wait() == 0
    first.do("rm")
    pool = host.pool(volume, network="none", processes=1)
    pool.wait_for("job_ended", name="a")
    assert pool.execute("ls", f"{STATE}/spool.imports").stdout
    assert pool.events("spool_in_container") == []
    assert findings_about_the_spool(pool) == []


def test_default_spool_without_a_volume_is_refused(host):
    pool = host.start(network="none")
    assert pool.wait() == 2
    assert "own layer" in pool.log()


def test_named_spool_without_a_volume_is_reported_once_and_still_works(host):
    web = host.web(spool=f"{STATE}/spool")
    assert [web.post("nap", name) for name in "ab"] == [{"spooled": False}] * 2
    assert web.log().count("spool_in_container") == 1
    pool = host.pool(network="none", processes=2, spool=f"{STATE}/spool")
    pool.enqueue("nap", "c")
    pool.wait_for("job_ended", name="c")
    assert len(pool.events("spool_in_container")) == 1
    [finding] = findings_about_the_spool(pool)
    assert "container's own layer" in finding


def test_demo_and_isolated_pool_do_not_report_their_spools(host):
    code = "from app.tasks import app, nap\nwith app.pool(1, isolated=True):\n    nap.enqueue('a', 0)"
    script = host.start(network="none", command=["sh", "-c", 'python -c "$0" && batchq demo', code])
    assert script.wait() == 0
    assert script.events("job_ended", name="a")
    assert "own layer" not in script.log()


def test_containers_share_a_spool_and_recover_the_jobs_of_a_killed_one(host):
    volume = host.volume()
    first, web = host.pool(volume, processes=1), host.web(volume)
    web.post("nap", "long", 600)
    first.wait_for("job_began", name="long")
    second = host.pool(volume, processes=2)
    for number in range(200):
        web.post("nap", number)
        if number == 20:
            first.do("kill")
    second.wait_for("job_began", name="long")
    until(lambda: len({row["name"] for row in second.events("job_ended")}) == 200)
    web.execute("batchq", "spool", "check")


def test_fallback_without_a_volume_is_reported_before_the_outage(host):
    redis = host.redis()
    web, pool = host.web(url=redis.url), host.pool(url=redis.url, processes=1)
    assert web.post("nap", "a") == {"spooled": False}
    assert "fallback_off" in web.log()
    assert pool.wait_for("started")["fallback"] == "none"
    assert "overlay" in pool.wait_for("fallback_off")["why"]
    redis.do("kill")
    assert "there is no fallback" in web.post("nap", "b")["error"]


def test_jobs_of_an_outage_outlive_their_container(host):
    port, volume = free_port(), host.volume()
    url = f"redis://127.0.0.1:{port}/0"
    web = host.web(volume, url=url)
    assert [web.post("nap", number) for number in range(20)] == [{"spooled": True}] * 20
    web.do("kill")
    pool = host.start(volume, url=url, processes=1)
    host.redis(port)
    pool.wait_for("job_ended", times=20)
    assert sorted(int(row["name"]) for row in pool.events("job_ended")) == list(range(20))
