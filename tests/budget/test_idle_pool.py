"""What a real pool of eight idle workers asks of Redis."""

import time

import pytest

from tests.support.proxy import Proxy

#: The interval between renewals of the default lease.
RENEWAL_S = 5
MAX_TRIPS_PER_SECOND = 14


@pytest.mark.parametrize(
    ("queues", "max_commands_per_second"), [pytest.param(1, 22, marks=pytest.mark.slow), (20, 130)]
)
def test_idle_pool_stays_within_its_commands_and_round_trips(serve, rig_on, queues, max_commands_per_second):
    """The count covers two intervals between renewals, so a slow machine can only lower the rates."""
    server = serve()
    rig = rig_on(server)
    names = [f"q{number}" for number in range(queues)]
    for name in names:
        rig.store.cancel(name, [rig.enqueue("work", queue=name)])
    renewals = []

    def note_renewal(request):
        # Only a renewal names the `active` keys of all workers.
        if request.count(b"{q0}:active:") == 8:
            renewals.append(time.monotonic())

    def next_renewal():
        renewals.clear()
        rig.until(lambda: renewals, "the leases are renewed")
        return renewals[0]

    with Proxy(server.port, rtt_ms=2) as proxy:
        pool = rig.start("-q", ",".join(names), n=8, queue="q0", BATCHQ_URL=proxy.url)
        proxy.refuse = note_renewal
        # The work of the pool's start is not counted.
        next_renewal()
        began = next_renewal()
        server.client.config_resetstat()
        proxy.traffic.reset()
        next_renewal()
        next_renewal()
        commands = server.client.info("stats")["total_commands_processed"]
        trips = proxy.traffic.count().trips
        seconds = max(2 * RENEWAL_S, time.monotonic() - began)
        print(f"{queues} queues: {commands / seconds:.0f} commands and {trips / seconds:.1f} round trips a second")
        assert 0 < commands / seconds <= max_commands_per_second
        assert 0 < trips / seconds <= MAX_TRIPS_PER_SECOND
        rig.enqueue("work", queue=names[-1], delay_ms=1)
        rig.until_counts(names[-1], done=1)
        assert pool.stop() == 0
