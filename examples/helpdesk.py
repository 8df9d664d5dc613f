"""The sample API of docs/guides/api-to-database.md: 250 support tickets, in pages of 100.

GET  /tickets?updated_since=TIME&page=N   the tickets, oldest change first; the header Link names the next page
GET  /tickets/ID                          one ticket
POST /tickets/ID/close                    closes a ticket

Except for one ticket, each request needs the header `Authorization: Bearer demo-token`.
"""

import sys
from datetime import UTC, datetime, timedelta
from typing import Any

from aiohttp import web

PAGE_SIZE = 100
TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"
START = datetime(2024, 3, 1, tzinfo=UTC)
TICKETS: dict[int, dict[str, Any]] = {
    number: {
        "id": number,
        "subject": f"Question {number}",
        "status": "open",
        "requester": {"name": f"Customer {number % 40}", "country": ("DE", "FR", "US")[number % 3]},
        "updated_at": (START + timedelta(hours=number)).strftime(TIME_FORMAT),
    }
    for number in range(1, 251)
}


def check_token(request: web.Request) -> None:
    if request.headers.get("Authorization") != "Bearer demo-token":
        raise web.HTTPUnauthorized(text='{"error": "invalid token"}', content_type="application/json")


async def list_tickets(request: web.Request) -> web.Response:
    check_token(request)
    since = datetime.fromisoformat(request.query.get("updated_since", START.isoformat()))
    page = int(request.query.get("page", "1"))
    found = [ticket for ticket in TICKETS.values() if datetime.fromisoformat(ticket["updated_at"]) >= since]
    found.sort(key=lambda ticket: ticket["updated_at"])
    response = web.json_response({"tickets": found[(page - 1) * PAGE_SIZE : page * PAGE_SIZE]})
    if page * PAGE_SIZE < len(found):
        response.headers["Link"] = f'<{request.url.update_query(page=page + 1)}>; rel="next"'
    return response


def find_ticket(request: web.Request) -> dict[str, Any]:
    ticket = TICKETS.get(int(request.match_info["id"]))
    if ticket is None:
        raise web.HTTPNotFound
    return ticket


async def show_ticket(request: web.Request) -> web.Response:
    return web.json_response(find_ticket(request))


async def close_ticket(request: web.Request) -> web.Response:
    check_token(request)
    ticket = find_ticket(request)
    ticket.update(status="closed", updated_at=datetime.now(UTC).strftime(TIME_FORMAT))
    return web.json_response(ticket)


if __name__ == "__main__":
    app = web.Application()
    app.router.add_get("/tickets", list_tickets)
    app.router.add_get(r"/tickets/{id:\d+}", show_ticket)
    app.router.add_post(r"/tickets/{id:\d+}/close", close_ticket)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None)
