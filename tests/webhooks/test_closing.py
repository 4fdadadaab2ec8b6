"""Closing a circuit by hand retries its failed deliveries."""

import pytest

from batchq import App, ConfigError
from batchq.job import Retried, pack_error
from batchq.webhooks import register
from tests.support.dashboard import connect
from tests.webhooks.deliveries import open_circuits

URL = "http://127.0.0.1/a"


def fail(url):
    raise ConnectionError


@pytest.mark.parametrize(
    ("name", "states"),
    [
        (URL, ["pending", "delayed", "delayed"]),
        ("deliver/endpoint:127.0.0.1:80/a", ["pending", "delayed", "delayed"]),
        ("deliver:127.0.0.1:80", ["pending", "pending", "delayed"]),
        ("other", ["delayed", "delayed", "delayed"]),
    ],
)
def test_only_the_failed_deliveries_of_that_circuit_become_due(name, states):
    app = App("memory:")
    deliver = register(app, secrets=fail, backoff=["6h"])
    with app.testing(raises=False) as jobs:
        refs = [deliver.enqueue(URL, {}), deliver.enqueue(f"{URL}b", {}), deliver.enqueue_in("1d", URL, {})]
        jobs.run_pending()
        assert app.close_circuit(name, "webhooks") == states.count("pending")
        assert [ref.status() for ref in refs] == states


def test_url_closes_a_circuit_whose_key_is_in_the_body():
    app = App("memory:")
    deliver = register(app, secrets=fail, backoff=["6h"], key=lambda url, body: body["customer"])
    with app.testing(raises=False) as jobs:
        deliver.enqueue(URL, {"customer": "acme"})
        jobs.run_pending()
        for customer in ("acme", "globex"):
            app.open_circuit(f"deliver/endpoint:{customer}", "webhooks", "1h")
        assert app.close_circuit(URL, "webhooks") == 1
        assert open_circuits(app) == ["deliver/endpoint:globex"]


def test_dashboard_retries_the_deliveries_of_the_circuit_that_it_closes():
    app = App("memory:")
    deliver = register(app, secrets=fail, backoff=["6h"])
    with app.testing(raises=False) as jobs, connect(app) as client:
        refs = [deliver.enqueue(URL, {}), deliver.enqueue(f"{URL}b", {})]
        jobs.run_pending()
        app.open_circuit("deliver/endpoint:127.0.0.1:80/a", "webhooks", "1h")
        assert "Retrying 1 failed job now." in client.press("/limits", "Close circuit")
        assert [ref.status() for ref in refs] == ["pending", "delayed"]


def test_url_needs_the_delivery_handler():
    with pytest.raises(ConfigError, match="BATCHQ_APP"):
        App("memory:").close_circuit(URL, "webhooks")


def test_closing_without_the_app_says_that_failed_jobs_still_wait(scene, run, url, caplog):
    circuit = "deliver:127.0.0.1:80"
    scene.pending("other", "webhooks")
    scene.store.cancel("webhooks", ["other"])
    assert run("limits", "close", "webhooks", circuit).ended(0).err == ""
    worker, claim = scene.active("one", "webhooks")
    error = pack_error("DeliveryFailed", "503", attempt=1, at_ms=scene.store.now_ms(), worker=worker, trace="")
    scene.store.acknowledge("webhooks", worker, [Retried(claim, 3_600_000, 5, error)])
    run("limits", "close", "webhooks", circuit).ended(0, "Failed jobs of deliver still wait", "`batchq resend`")
    assert run("limits", "close", "webhooks", "other:key").ended(0).err == ""
    with App(url) as bare, connect(bare) as client:
        assert bare.close_circuit(circuit, "webhooks") == 0
        assert "still wait" in caplog.text
        bare.open_circuit(circuit, "webhooks")
        assert "still wait" in client.press("/limits", "Close circuit")
