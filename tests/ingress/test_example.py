"""examples/providers behind nginx. Requests follow the providers' documentation, and all servers are on loopback."""

import base64
import hmac
import json
import re
import shutil
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from urllib.parse import urlencode

import httpx
import pytest

from tests.docs.pages import ROOT
from tests.support.commands import environment
from tests.support.dependencies import require, unavailable
from tests.support.nginx import find_nginx
from tests.support.postgres import cluster, find_programs
from tests.support.servers import Server, die_with_parent, flavours, free_port
from tests.support.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.process]

TLS = ROOT / "tests/support/tls"
SECRET = "the-secret"
VARIABLES = ("TWILIO_AUTH_TOKEN", "PADDLE_SECRET_KEY", "ZOOM_SECRET_TOKEN", "GRAPH_CLIENT_STATE", "META_APP_SECRET")
ACCEPTED = {"twilio": 200, "paddle": 200, "zoom": 200, "graph": 202, "meta": 200, "sendgrid": 202}
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{ listen 127.0.0.1:{port} ssl; ssl_certificate "{pem}"; ssl_certificate_key "{pem}"; include nginx.conf; }}
}}
"""
#: Makes the example's functions and handlers query PostgreSQL through Django.
WITH_DATABASE = """
import importlib

import django
from django.conf import settings
from django.db import connection

from batchq import Middleware, current_job
from tasks import app

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": 1}
settings.configure(DATABASES={"default": DATABASE})
django.setup()

def receive(request, secrets):
    connection.cursor().execute("SELECT 1")
    provider = request.url.partition("?")[0].rpartition("/")[2]
    return importlib.import_module(f"from_{provider}").receive(request, secrets)

class Record(Middleware):
    def call(self, call_next, invocation):
        row = [current_job().id, invocation.name]
        connection.cursor().execute("INSERT INTO events VALUES (%s, %s) ON CONFLICT DO NOTHING", row)
        return call_next(invocation)

app.add_middleware(Record())
"""


def mac(secret, text):
    return hmac.digest(secret.encode(), text.encode(), "sha256").hex()


def private_key(secret):
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.derive_private_key(int.from_bytes(secret.encode()), ec.SECP256R1())


def zoom_headers(secret, body):
    now = str(int(time.time()))
    return {"x-zm-request-timestamp": now, "x-zm-signature": f"v0={mac(secret, f'v0:{now}:{body}')}"}


def signed_event(provider, url, event_id, secret):
    """Return a provider's body and headers."""
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from twilio.request_validator import RequestValidator

    now = str(int(time.time()))
    if provider == "twilio":
        form = {"MessageSid": event_id, "From": "+15005550006", "Body": "Grüße & more", "FromCity": ""}
        signature = RequestValidator(secret).compute_signature(url, form)
        return urlencode(form), {"X-Twilio-Signature": signature, "I-Twilio-Idempotency-Token": event_id}
    if provider == "paddle":
        body = json.dumps({"event_id": event_id, "event_type": "transaction.paid"})
        return body, {"Paddle-Signature": f"ts={now};h1={mac(secret, f'{now}:{body}')}"}
    if provider == "zoom":
        body = json.dumps({"event": "meeting.started", "event_ts": 1, "payload": {"object": {"id": event_id}}})
        return body, zoom_headers(secret, body)
    if provider == "graph":
        return json.dumps({"value": [{"resource": event_id, "clientState": state} for state in (SECRET, secret)]}), {}
    if provider == "meta":
        # About 3 MB, the size of the largest batch.
        change = {"field": "messages", "value": {"messages": [{"id": event_id, "text": {"body": '"' * 1500}}]}}
        body = json.dumps({"object": "whatsapp_business_account", "entry": [{"changes": [change] * 1000}]})
        return body, {"X-Hub-Signature-256": f"sha256={mac(secret, body)}"}
    # About 768 KB, the size of the largest batch.
    body = json.dumps([{"sg_event_id": f"{event_id}-{n}", "event": "open"} for n in range(17_000)]) + "\r\n"
    signature = base64.b64encode(private_key(secret).sign((now + body).encode(), ec.ECDSA(hashes.SHA256())))
    return body, {"X-Twilio-Email-Event-Webhook-Signature": signature, "X-Twilio-Email-Event-Webhook-Timestamp": now}


class Site:
    """A copy of the example, and its processes."""

    def __init__(self, folder, stack):
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

        self.folder, self.stack = shutil.copytree(ROOT / "examples/providers", folder), stack
        public_key = private_key(SECRET).public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        self.env = environment(
            **dict.fromkeys(VARIABLES, SECRET),
            META_VERIFY_TOKEN="chosen",
            SENDGRID_VERIFICATION_KEY=base64.b64encode(public_key).decode(),
            BATCHQ_APP="tasks:app",
            BATCHQ_SPOOL=str(folder / "spool"),
        )

    def run(self, *command):
        process = subprocess.Popen(command, cwd=self.folder, env=self.env, preexec_fn=die_with_parent)
        self.stack.callback(process.wait, DEADLINE_S)
        self.stack.callback(process.terminate)
        return process

    def edit(self, name, pattern, text):
        (self.folder / name).write_text(re.sub(pattern, text, (self.folder / name).read_text()))

    def serve(self):
        nginx = find_nginx()
        inner, outer = str(free_port()), free_port()
        self.edit("nginx.conf", "8080", inner)
        (self.folder / "main.conf").write_text(NGINX.format(port=outer, pem=TLS / "server.pem"))
        self.run(nginx, "-p", self.folder, "-c", "main.conf", "-e", "stderr")
        self.run(sys.executable, "-m", "batchq", "ingress", "--port", inner, "--sources", "sources.toml")
        self.url, tls = f"https://127.0.0.1:{outer}/q/webhooks", ssl.create_default_context(cafile=TLS / "ca.pem")
        # The public name differs from the address, because Twilio's library ignores a difference in the port.
        self.client = httpx.Client(
            base_url=self.url, headers={"Host": "hooks.example"}, verify=tls, timeout=DEADLINE_S, trust_env=False
        )
        self.stack.enter_context(self.client)
        until(self._is_up, "nginx reaches the ingress")

    def _is_up(self):
        try:
            return self.client.get("/graph").is_success
        except httpx.TransportError:
            return False

    def send(self, provider, event_id, secret=SECRET):
        path = f"/{provider}?shop=a%20b%2F"
        body, headers = signed_event(provider, f"https://hooks.example/q/webhooks{path}", event_id, secret)
        return self.client.post(path, content=body, headers=headers)

    def send_all(self, event_id, secret=SECRET):
        return {provider: self.send(provider, event_id, secret).status_code for provider in ACCEPTED}


@pytest.fixture
def site(tmp_path):
    require("twilio", "paddle_billing", "sendgrid")
    with ExitStack() as stack:
        yield Site(tmp_path / "site", stack)


def test_each_provider_gets_its_answers_and_only_valid_events_run(site, capfd):
    site.serve()
    client = site.client
    graph = client.post("/graph?validationToken=Check%3a+7")
    assert (graph.status_code, graph.text, graph.headers["content-type"][:10]) == (200, "Check: 7", "text/plain")
    meta = "/meta?hub.mode=subscribe&hub.challenge=7&hub.verify_token="
    assert (client.get(f"{meta}chosen").text, client.get(f"{meta}wrong").status_code) == ("7", 401)
    body = json.dumps({"event": "endpoint.url_validation", "payload": {"plainToken": "abc"}})
    zoom = client.post("/zoom", content=body, headers=zoom_headers(SECRET, body))
    assert zoom.json() == {"plainToken": "abc", "encryptedToken": mac(SECRET, "abc")}

    assert site.send_all("e0", "wrong") == dict.fromkeys(ACCEPTED, 401)
    for provider in ACCEPTED:
        malformed = dict.fromkeys(signed_event(provider, "", "e0", SECRET)[1], b"ts=\xe9")
        for content, headers in ((body, {}), (b"\xff", malformed), ("[]", malformed)):
            assert client.post(f"/{provider}", content=content, headers=headers).status_code == 401, provider

    assert site.send_all("e1") == site.send_all("e1") == ACCEPTED
    twilio = site.send("twilio", "e1")
    assert (twilio.text, twilio.headers["content-type"][:8]) == ("<Response/>", "text/xml")
    assert site.run(sys.executable, "-m", "batchq", "start", "-n", "1", "--burst").wait(DEADLINE_S) == 0
    # Graph's events have no id, so its repeat runs too.
    assert capfd.readouterr().out.count("received ") == len(ACCEPTED) + 1


def test_distinct_events_that_look_alike_all_run(site, capfd):
    from twilio.request_validator import RequestValidator

    site.serve()
    validator, requests = RequestValidator(SECRET), []

    def add_twilio(token, form, body="", algorithm="HMAC_SHA1"):
        path = f"/twilio?bodySHA256={validator.compute_hash(body)}" if body else "/twilio"
        url = f"https://hooks.example/q/webhooks{path}"
        headers = {
            "X-Twilio-Signature": validator.compute_signature(url, form, algorithm),
            "X-Twilio-Webhooks-Signature-Settings": f"key=k,algorithm={algorithm}",
            "I-Twilio-Idempotency-Token": token,
        }
        requests.append((path, body or urlencode(form), headers))

    for status in ("sent", "failed"):
        add_twilio("a", {"MessageSid": "IM1", "EventType": "onDeliveryUpdated", "Status": status})
    for token in ("b", "c", "", ""):
        add_twilio(token, {"CallSid": "CA1", "Digits": "1"})
    add_twilio("d", {}, body='[{"id": "EZ1"}]')
    add_twilio("e", {"MessageSid": "SM1"}, algorithm="HMAC_SHA256")
    meta = json.dumps({"object": "page", "entry": [{"id": "1", "time": 1, "changed_fields": ["name"]}]})
    requests += [("/meta", meta, {"X-Hub-Signature-256": f"sha256={mac(SECRET, meta)}"})] * 2
    zoom = json.dumps({"event": "user.updated", "payload": {}})
    requests += [("/zoom", zoom, zoom_headers(SECRET, zoom))] * 2

    for path, body, headers in requests:
        assert site.client.post(path, content=body, headers=headers).status_code == 200
        assert site.client.post(path, content=f"{body}1", headers=headers).status_code == 401
    assert site.run(sys.executable, "-m", "batchq", "start", "-n", "1", "--burst").wait(DEADLINE_S) == 0
    assert capfd.readouterr().out.count("received ") == len(requests)


def test_no_event_is_lost_when_redis_and_postgresql_restart(site):
    require("psycopg")
    programs = find_programs() or unavailable("PostgreSQL is not installed")
    database, running = site.stack.enter_context(cluster(programs))
    redis = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
    site.stack.callback(redis.stop)
    (site.folder / "shop.py").write_text(WITH_DATABASE)
    site.edit("sources.toml", r"from_\w+", "shop")
    site.env |= database.env | {"BATCHQ_APP": "shop:app", "BATCHQ_URL": redis.url}
    site.env |= {"BATCHQ_FALLBACK_EPHEMERAL": "true", "BATCHQ_ENQUEUE_TIMEOUT": "1s"}

    def wait_for(events):
        query = "SELECT provider, count(*) FROM events GROUP BY 1"
        until(lambda: dict(database.execute(query)) == dict.fromkeys(ACCEPTED, events), "each event has run")

    with running():
        database.execute("CREATE TABLE events (job text PRIMARY KEY, provider text)")
        site.serve()
        site.run(sys.executable, "-m", "batchq", "start", "-n", "1")
        assert site.send_all("e1") == ACCEPTED
        wait_for(1)
        redis.kill()
        assert site.send_all("e2") == ACCEPTED
    with running():
        assert site.send_all("e3") == ACCEPTED
    redis.start()
    assert site.send_all("e4") == dict.fromkeys(ACCEPTED, 503)
    with running():
        assert site.send_all("e4") == ACCEPTED
        wait_for(4)
