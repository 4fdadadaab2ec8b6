"""Certificate verification options."""

import shutil
import subprocess
from contextlib import closing

import pytest
import redis

from batchq import StoreUnavailable
from batchq.core.storage.store import OutagePolicy
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import connector_for
from batchq.stores.redis.transport.connection import TlsConnection
from tests.support.servers import free_port
from tests.support.timeouts import HOUR_S
from tests.support.tls_proxy import tls_in_front_of


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    """A CA without the key usage extension, and a certificate for `localhost` but not for its IP address."""
    if not shutil.which("openssl"):
        pytest.skip("needs the openssl command")
    folder = tmp_path_factory.mktemp("certs")
    (folder / "extensions").write_text("subjectAltName=DNS:localhost\n")
    for command in (
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.pem",
        "req -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key -out request",
        "x509 -req -sha256 -in request -CA ca.pem -CAkey ca.key -set_serial 1 -extfile extensions -out cert",
    ):
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    (folder / "server.pem").write_text((folder / "key").read_text() + (folder / "cert").read_text())
    return folder


def server_time(url):
    """Fail on a refused handshake, but not on a slow one: this policy has no deadline."""
    with closing(RedisStore(url, socket_timeout_s=HOUR_S)) as store:
        store.set_outage_policy(OutagePolicy(retry_until=lambda: True))
        return store.now_ms()


def test_celery_spelling_of_cert_reqs(redis_server):
    with tls_in_front_of(redis_server) as port:
        assert server_time(f"rediss://localhost:{port}?ssl_cert_reqs=CERT_NONE")
        with pytest.raises(StoreUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            server_time(f"rediss://localhost:{port}?ssl_cert_reqs=CERT_REQUIRED")


@pytest.mark.skipif(redis.VERSION < (7,), reason="needs redis-py 7")
@pytest.mark.process
def test_strict_checks_can_be_disabled_without_disabling_verification(redis_server, certs):
    with tls_in_front_of(redis_server, certs / "server.pem") as port:
        url = f"rediss://localhost:{port}?ssl_ca_certs={certs}/ca.pem"
        with pytest.raises(StoreUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            server_time(url)
        url += "&ssl_exclude_verify_flags=VERIFY_X509_STRICT"
        assert server_time(url)
        with pytest.raises(StoreUnavailable, match="mismatch"):
            server_time(url := url.replace("localhost", "127.0.0.1"))
        assert server_time(f"{url}&ssl_check_hostname=false")


@pytest.mark.skipif(redis.VERSION < (7,), reason="needs redis-py 7")
def test_cluster_node_is_verified_against_its_announced_name(serve, certs):
    node = serve("--cluster-enabled", "yes", "--cluster-port", str(free_port()), "--cluster-announce-ip", "127.0.0.1")
    node.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    with tls_in_front_of(node, certs / "server.pem") as port:
        options = f"ssl_ca_certs={certs}/ca.pem&ssl_exclude_verify_flags=VERIFY_X509_STRICT"
        url = f"rediss+cluster://localhost:{port}?{options}"
        node.client.config_set("cluster-announce-port", port, "cluster-announce-hostname", "localhost")
        assert server_time(url)
        node.client.config_set("cluster-announce-hostname", "other.invalid")
        with pytest.raises(StoreUnavailable, match="mismatch"):
            server_time(url)


@pytest.mark.skipif(redis.VERSION < (7,), reason="needs redis-py 7")
def test_node_that_announces_an_ip_address_may_have_the_certificate_of_the_only_host(serve, certs, monkeypatch):
    node = serve("--cluster-enabled", "yes", "--cluster-port", str(free_port()), "--cluster-announce-ip", "127.0.0.1")
    node.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    options = f"ssl_ca_certs={certs}/ca.pem&ssl_exclude_verify_flags=VERIFY_X509_STRICT"
    handshakes, wrap = [], TlsConnection._wrap_socket_with_ssl
    monkeypatch.setattr(
        TlsConnection, "_wrap_socket_with_ssl", lambda self, sock: handshakes.append(self.host) or wrap(self, sock)
    )
    with tls_in_front_of(node, certs / "server.pem") as port:
        node.client.config_set("cluster-announce-port", port)
        with closing(RedisStore(f"rediss+cluster://localhost:{port}?{options}")) as store:
            for _ in range(2):
                assert store.now_ms()
                store.close()
        assert handshakes == ["localhost", "127.0.0.1", "localhost", "localhost"]
        with pytest.raises(StoreUnavailable, match=r"certificate is not for 127\.0\.0\.1; .* only host"):
            server_time(f"rediss+cluster://localhost:{port},127.0.0.1:{port}?{options}")


@pytest.mark.parametrize(
    ("hosts", "announced", "accepted"),
    [
        ("cache.example:1", "10.0.0.2", ["10.0.0.2", "cache.example"]),
        ("cache.example:1,cache.example:2", "10.0.0.2", ["10.0.0.2", "cache.example"]),
        ("cache.example:1", "node.example", ["10.0.0.2", "node.example"]),
        ("a.example:1,b.example:1", "10.0.0.2", ["10.0.0.2"]),
        ("10.0.0.1:1", "10.0.0.2", ["10.0.0.2"]),
    ],
)
def test_names_that_the_certificate_of_a_node_may_have(hosts, announced, accepted):
    """Nothing connects to these addresses."""
    connector = connector_for(f"rediss+cluster://{hosts}", socket_timeout_s=1)
    connector._names = {("10.0.0.2", 1): announced}
    assert connector.node(("10.0.0.2", 1)).url.options["names"] == accepted
