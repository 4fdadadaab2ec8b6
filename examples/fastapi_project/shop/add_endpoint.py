"""Send webhooks to a URL, and print the secret that signs them."""

import argparse
import asyncio

from .database import Endpoint, Session, engine


async def add_endpoint(url: str) -> None:
    async with Session.begin() as session:
        endpoint = await session.merge(Endpoint(url=url))
    print(endpoint.secret)
    await engine.dispose()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    asyncio.run(add_endpoint(parser.parse_args().url))
