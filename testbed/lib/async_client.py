"""`client.send` for loads that cancel requests or reuse connections. aiohttp is installed with the engines."""

import aiohttp  # type: ignore[import-not-found, unused-ignore]

from lib.client import ERRORS, Json, Response, route


async def send(session: aiohttp.ClientSession, url: str, body: Json, headers: Json, into: Response) -> Response:
    try:
        async with session.post(url + route(body), json=body, headers=headers) as reply:
            into.status = reply.status
            into.retry_after = reply.headers.get("retry-after")
            if not reply.ok:
                raise ValueError(f"status {reply.status}: {await reply.text(errors='replace')}")
            if body.get("stream"):
                async for line in reply.content:
                    into.add_line(line)
            else:
                into.add_json(await reply.read())
        into.end()
    except (aiohttp.ClientError, *ERRORS) as error:
        into.fail(error)
    return into
