"""A pool in the image, when it is stopped, killed or limited."""

import os

from tests.containers.engine import until


def test_stop_lets_a_short_job_finish_and_returns_a_long_one(host):
    url = host.redis().url
    web, pool = host.web(url=url), host.pool(url=url, processes=2)
    assert pool.execute("batchq", "ping").text.endswith("pid 1")
    web.post("nap", "long", 600)
    pool.wait_for("job_began", name="long")
    # This outlasts the 10 seconds that an engine waits by default.
    web.post("nap", "short", 18)
    pool.wait_for("job_began", name="short")
    pool.do("stop")
    assert pool.wait() == 0
    assert pool.events("job_ended", name="short")
    [job] = web.jobs("pending")
    assert (job["args"][0], job["attempts"], job["forgiven"]) == ("long", 1, 1)


def test_killed_job_runs_again_in_the_restarted_container_or_in_a_new_one(host):
    url = host.redis().url
    pool = host.pool("--hostname=worker", url=url, processes=1)
    pool.enqueue("nap", "a", 600)
    pool.wait_for("job_began", name="a")
    pool.do("kill")
    pool.wait()
    pool.do("start")
    pool.wait_for("job_began", times=2, name="a")
    assert "its master was killed" in pool.wait_for("reaped_lost")["why"]
    pool.do("kill")
    replacement = host.pool("--hostname=worker", url=url, processes=1)
    replacement.wait_for("job_began", name="a")
    assert "lease" in replacement.wait_for("reaped_lost")["why"]


def test_number_of_workers_follows_the_cpu_limit(host):
    pools = [host.pool(host.volume(), f"--cpus={cpus}", network="none") for cpus in (0.5, 1.5)]
    assert [pool.wait_for("started")["processes"] for pool in pools] == [1, min(2, os.cpu_count())]


def test_throttled_workers_keep_their_leases(host):
    url = host.redis().url
    web, pool = host.web(url=url), host.pool("--cpus=0.5", url=url, processes=4)
    for name in "abcd":
        web.post("burn", name, 25)
    pool.wait_for("job_ended", times=4)
    assert len(pool.events("job_began")) == 4
    assert pool.events("lease_lost") + pool.events("reaped_lost") == []


def test_job_beyond_the_memory_limit_dies_and_its_neighbor_finishes(host):
    url = host.redis().url
    web, pool = host.web(url=url), host.pool("--memory=300m", "--memory-swap=300m", url=url, processes=2)
    web.post("nap", "good", 15)
    pool.wait_for("job_began", name="good")
    web.post("grow", "bad", 1000)
    pool.wait_for("died")
    pool.wait_for("job_ended", name="good")
    assert "memory" in pool.events("reaped")[0]["why"]
    assert len(pool.events("job_began", name="good")) == 1


def test_read_only_root_needs_only_a_writable_tmp(host, read_only):
    url = host.redis().url
    refused = host.start(*read_only, url=url)
    assert refused.wait() == 2
    assert "pid_file" in refused.log()
    pool = host.pool(*read_only, "--tmpfs=/tmp", url=url, processes=1)
    pool.enqueue("nap", "a")
    pool.wait_for("job_ended", name="a")
    assert "reloaded, pid 1" in pool.execute("batchq", "reload").text


def test_entry_point_raises_the_limit_of_open_files_in_silence(host):
    # With any limit given, podman asks for more processes than some hosts allow.
    limits = "--ulimit=nofile=1024:4096", "--ulimit=nproc=4096:4096"
    shell = host.start(*limits, network="none", command=["sh", "-c", "ulimit -n"])
    assert (shell.wait(), shell.log()) == (0, "4096")


def test_health_check_fails_only_for_a_pool_that_does_not_answer(host):
    assert host.web().is_healthy()
    importing = host.start(network="none", command=["sh", "-c", "sleep 600; true", "batchq", "start"])
    assert not importing.is_healthy()
    redis = host.redis()
    pool = host.pool(host.volume(), url=redis.url, processes=1)
    redis.do("kill")
    until(pool.is_healthy)
    pool.do("kill", "--signal=STOP")
    assert not pool.is_healthy()
