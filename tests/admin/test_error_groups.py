"""Which errors form one error group."""

import pytest

from batchq.core.formats.states import State
from batchq.core.reporting.selection import Outline


def group_of(error):
    return Outline("id", "default", State.DEAD, "send", 0, 0, 0, "", "Error", error).failure_group


@pytest.mark.parametrize(
    ("message", "one", "other"),
    [
        ("Recipient <{}> was refused", "ada.l+news@example.org", "bob2@mail.example.co.uk"),
        ("Not Found for url '{}'", "https://a.example/users/ada?x=1", "http://u:***@b.example/"),
        ("Pool(host='{}', port=443): Max retries exceeded", "hooks.acme.de", "shop"),
        ("Max retries exceeded with url: {} (Caused by a timeout)", "/hooks/acme", "/"),
        ("Cannot connect to host {} ssl:default", "acme.de:443", "api.globex.com:8443"),
        ("Could not resolve {}.", "acme.com", "db-2.eu.internal"),
        ("No such file or directory: '/srv/uploads/{}'", "cat.png", "my-dog.2.jpeg"),
        ("Order {} is locked", "0b9e6f1c-aaaa-4bbb-8ccc-0123456789ab", "ffffffff-1234-4abc-9def-abcdefabcdef"),
        ("invalid literal for int() with base 10: {}", "'abc'", '"it\'s"'),
        ("could not convert string to float: {}", "'n/a'", "''"),
        ("time data {} does not match format '%Y'", "'soon'", "'last week'"),
        ("{} is not a valid Colour", "'mauve'", "'teal'"),
    ],
)
def test_errors_that_differ_only_in_data_share_a_group(message, one, other):
    assert group_of(message.format(one)) == group_of(message.format(other))


@pytest.mark.parametrize(
    ("message", "one", "other"),
    [
        ("{}", "'price'", "'name'"),
        ("'NoneType' object has no attribute {}", "'price'", "'name'"),
        ("No module named {}", "'shop.billing'", "'shop.mail'"),
        ("No module named {}", "'shop.net'", "'mail.internal'"),
        ("No such file or directory: '/srv/{}/a.txt'", "uploads", "templates"),
        ("ada@example.org: {}", "mailbox full", "no such user"),
        ("GET 'https://example.org/a': {}", "timed out", "refused"),
        ("'x' is not a valid {}", "Colour", "Size"),
        ("Unsupported type {}", "application/vnd.rar", "application/vnd.api"),
    ],
)
def test_different_faults_stay_apart(message, one, other):
    assert group_of(message.format(one)) != group_of(message.format(other))
