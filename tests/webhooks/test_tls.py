"""Deliveries with a private authority and a client certificate."""

import ssl

import pytest

from batchq import App
from batchq.errors import ConfigError
from batchq.webhooks import register
from batchq.webhooks.client import _tls_context
from tests.support.receiver import Receiver
from tests.webhooks.deliveries import attempt, make_certificate


@pytest.mark.process
def test_receiver_needs_both_its_authority_and_a_client_certificate(tmp_path):
    certificate, key = make_certificate(tmp_path)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    server.load_cert_chain(certificate, key)
    server.verify_mode = ssl.CERT_REQUIRED
    client, receiver = ssl.create_default_context(cafile=certificate), Receiver(server)
    try:
        untrusted = attempt(receiver.url).errors[0]["error"]
        assert "CERTIFICATE_VERIFY_FAILED" in untrusted
        assert "SSL_CERT_FILE" in untrusted
        assert attempt(receiver.url, ssl_context=client).errors[0]["kind"] == "DeliveryFailed"
        client.load_cert_chain(certificate, key)
        assert attempt(receiver.url, ssl_context=client) is None
        assert len(receiver.got) == 1
    finally:
        receiver.close()


@pytest.mark.parametrize("context", [False, "ca.pem", ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)])
def test_invalid_context_is_refused(context):
    with pytest.raises(ConfigError, match="Invalid ssl_context"):
        register(App("memory:"), ssl_context=context)


def test_bundled_authorities_are_trusted_unless_a_variable_names_others(monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_FILE", "")
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    assert _tls_context().get_ca_certs()
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert _tls_context().get_ca_certs() == []


@pytest.mark.parametrize("name", ["missing.pem", "empty.pem"])
def test_unreadable_authorities_are_refused_with_their_variable(monkeypatch, tmp_path, name):
    (tmp_path / "empty.pem").touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / name))
    with pytest.raises(ConfigError, match=f"{name}.*SSL_CERT_FILE"):
        _tls_context()
