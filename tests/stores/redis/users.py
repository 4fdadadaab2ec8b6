"""URLs with the credentials of an ACL user."""

from tests.support.servers import Server


def url_of(server: Server, user: str) -> str:
    return f"redis://{user}@127.0.0.1:{server.port}/0"
