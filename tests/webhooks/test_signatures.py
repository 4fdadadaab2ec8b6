"""Signing and verifying webhooks."""

import hashlib
import hmac

import pytest

from batchq.core.util.signatures import sign_standard, standard_key
from batchq.errors import ConfigError
from batchq.ingress.signatures import PROVIDERS, BadSignature, verify_standard

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
NOW = 1_614_265_330.0


def headers_of(style: str, body: bytes, secret: str, now: int = int(NOW)) -> dict[str, str]:
    if style == "standard":
        return sign_standard("msg_1", now, body, [secret])
    if style == "github":
        return {"x-hub-signature-256": "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()}
    if style == "slack":
        mac = hmac.new(secret.encode(), b"v0:%d:%b" % (now, body), hashlib.sha256).hexdigest()
        return {"x-slack-request-timestamp": str(now), "x-slack-signature": f"v0={mac}"}
    mac = hmac.new(secret.encode(), b"%d.%b" % (now, body), hashlib.sha256).hexdigest()
    return {"stripe-signature": f"t={now},v1={'0' * 64},v1={mac},v0=zz"}


def test_signature_matches_the_standard_webhooks_example() -> None:
    headers = sign_standard("msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}', [SECRET])
    assert headers["webhook-signature"] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


def test_signature_from_the_github_documentation_is_accepted() -> None:
    signature = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"
    headers = {"x-hub-signature-256": f"sha256={signature}"}
    PROVIDERS["github"].verify(headers, b"Hello, World!", ["It's a Secret to Everybody"], NOW)


@pytest.mark.parametrize("style", ["standard", "github", "stripe", "slack"])
def test_valid_signature_is_accepted_and_invalid_ones_are_refused(style: str) -> None:
    other = "whsec_" + "A" * 32
    headers = headers_of(style, b"body", SECRET)
    check = PROVIDERS[style].verify
    check(headers, b"body", [other, SECRET], NOW)
    none: dict[str, str] = {}
    for bad_body, bad_secret, bad in ((b"Body", SECRET, headers), (b"body", other, headers), (b"body", SECRET, none)):
        with pytest.raises(BadSignature) as caught:
            check(bad, bad_body, [bad_secret], NOW)
        assert SECRET not in str(caught.value)
    for name in headers:
        for junk in ("", "v1", "sha256=", "t=1,v1=", "\N{SNOWMAN}", "v1,%%%"):
            with pytest.raises(BadSignature):
                check({**headers, name: junk}, b"body", [SECRET], NOW)


@pytest.mark.parametrize("style", ["standard", "stripe", "slack"])
@pytest.mark.parametrize("offset_s", [-301, 301])
def test_timestamp_more_than_five_minutes_off_is_refused(style: str, offset_s: int) -> None:
    with pytest.raises(BadSignature, match="timestamp"):
        PROVIDERS[style].verify(headers_of(style, b"b", SECRET, int(NOW) + offset_s), b"b", [SECRET], NOW)


@pytest.mark.parametrize("offset_s", [-300, 300])
def test_timestamp_exactly_five_minutes_off_is_accepted(offset_s: int) -> None:
    headers = headers_of("standard", b"b", SECRET, int(NOW) + offset_s)
    assert verify_standard(headers, b"b", [SECRET], NOW) == "msg_1"


@pytest.mark.parametrize("timestamp", ["9" * 400, "\N{SUPERSCRIPT TWO}"], ids=["huge", "not ASCII"])
def test_timestamp_of_unusable_digits_is_refused(timestamp: str) -> None:
    headers = headers_of("standard", b"b", SECRET) | {"webhook-timestamp": timestamp}
    with pytest.raises(BadSignature, match="timestamp"):
        verify_standard(headers, b"b", [SECRET], NOW)


def test_message_signed_with_two_secrets_verifies_with_either() -> None:
    new = "whsec_" + "B" * 32
    for known in (SECRET, new):
        verify_standard(sign_standard("m", int(NOW), b"b", [new, SECRET]), b"b", [known], NOW)
    with pytest.raises(ConfigError, match="whsec_"):
        standard_key("no base64!")
