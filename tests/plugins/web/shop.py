"""A generated web shop on loopback. `Shop.products` is what a crawl must find.

    /                     links to the categories
    /category/NAME?page=N a list of products, `.product`, with `a.next`. Every tenth product is in two categories
    /products/ID          a detail page with JSON-LD, a table, a link `a.manual`, and `#stock`, which JavaScript fills
    /api/stock/ID         what that script requests
    /manuals/ID.pdf       a PDF file; two products share each one
    /login                a form with a hidden token, if the shop has `login`

`python -m tests.plugins.web.shop PORT` serves it for trying things by hand.
"""

import asyncio
import hashlib
import html
import json
import random
import secrets
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from aiohttp import web

from tests.plugins.http_server import FakeApi, serve_api

USER, PASSWORD = "ada", "correct-horse-battery"
CATEGORIES = ("tea", "coffee", "cups")
_WORDS = ("Green", "Black", "Größe", "<Fine>", "Salt & Pepper", "日本", "O'Neill", "Large")


@dataclass
class Product:
    id: int
    name: str
    price: Decimal
    sku: str
    description: str
    stock: int
    categories: list[str]

    @property
    def path(self) -> str:
        return f"/products/{self.id}"

    @property
    def manual_path(self) -> str:
        return f"/manuals/{self.id // 2}.pdf"


def generate_product(number: int) -> Product:
    chance = random.Random(number)
    return Product(
        id=number,
        name=f"{chance.choice(_WORDS)} {number}",
        price=Decimal(chance.randrange(100, 250_000)).scaleb(-2),
        sku=f"SKU-{number:05}",
        description=" ".join(chance.choices(_WORDS, k=6)),
        stock=chance.randrange(1, 500),
        categories=[CATEGORIES[(number + shift) % len(CATEGORIES)] for shift in range(1 + (number % 10 == 0))],
    )


def build_pdf(path: str) -> bytes:
    return b"%PDF-1.4\n%\xe2\xe3\xcf\xd3\n" + random.Random(path).randbytes(2000) + b"\n%%EOF\n"


class Shop:
    """`login`: every page needs a session. `session_requests`: a session expires after this many requests.

    `before_request` is awaited before each answer, and may give another one. `rewrite` changes the HTML of each page.
    """

    def __init__(
        self, products: int = 60, *, page_size: int = 8, login: bool = False, session_requests: int = 10**9
    ) -> None:
        self.products = {number: generate_product(number) for number in range(1, products + 1)}
        self.page_size, self.login, self.session_requests = page_size, login, session_requests
        self.sessions: dict[str, int] = {}
        """Cookie -> the requests that it has left. Clear it to end all sessions."""
        self.logins = 0
        self.requested_paths: list[str] = []
        self.before_request: Callable[[web.Request], Awaitable[web.Response | None]] | None = None
        self.rewrite: Callable[[str], str] = str
        self.api: FakeApi
        self._tokens: dict[str, str] = {}

    def build_url(self, path: str = "/") -> str:
        return self.api.build_url(path)

    async def handle_request(self, request: web.Request) -> web.Response:
        self.requested_paths.append(request.path_qs)
        if self.before_request and (response := await self.before_request(request)) is not None:
            return response
        if request.path == "/robots.txt":
            return web.Response(text="User-agent: *\nDisallow: /cart\n")
        if self.login and request.path == "/login":
            return await self._handle_login(request)
        if self.login:
            if self.sessions.get(session := request.cookies.get("session", ""), 0) <= 0:
                return web.Response(status=302, headers={"Location": f"/login?next={request.path}"})
            self.sessions[session] -= 1
        return self._route_request(request)

    def _route_request(self, request: web.Request) -> web.Response:
        match request.path.split("/")[1:]:
            case [""]:
                return self._render_page(request, "Shop", "<h1>Welcome</h1>")
            case ["category", name] if name in CATEGORIES:
                return self._render_page(request, name, self._render_list(name, int(request.query.get("page", 1))))
            case ["products", number] if product := self.products.get(int(number)):
                return self._render_page(request, product.name, _render_product(product))
            case ["api", "stock", number] if product := self.products.get(int(number)):
                return web.json_response({"stock": product.stock})
            case ["manuals", _]:
                if request.headers.get("If-None-Match") == '"1"':
                    return web.Response(status=304)
                return web.Response(
                    body=build_pdf(request.path), content_type="application/pdf", headers={"ETag": '"1"'}
                )
        return web.Response(status=404)

    async def _handle_login(self, request: web.Request) -> web.Response:
        if request.method == "POST":
            form, token = await request.post(), self._tokens.pop(request.cookies.get("form", ""), "none")
            if (form.get("user"), form.get("password"), form.get("token")) == (USER, PASSWORD, token):
                self.logins += 1
                self.sessions[session := secrets.token_hex(8)] = self.session_requests
                return web.Response(status=303, headers={"Location": "/", "Set-Cookie": f"session={session}; Path=/"})
        cookie, token = secrets.token_hex(8), secrets.token_hex(8)
        self._tokens[cookie] = token
        text = f"""<title>Sign in</title><form action="/search"><input name="q"></form>
        <form method="post" action="/login"><input type="hidden" name="token" value="{token}">
        <input name="user"><input type="password" name="password"><button>Sign in</button></form>"""
        return web.Response(text=text, content_type="text/html", headers={"Set-Cookie": f"form={cookie}; Path=/"})

    def _render_list(self, category: str, page: int) -> str:
        products = [product for product in self.products.values() if category in product.categories]
        items = "".join(
            f'<li class="product"><h2><a href="{product.path}">{html.escape(product.name)}</a></h2>'
            f'<span class="price">${product.price:,}</span></li>'
            for product in products[(page - 1) * self.page_size : page * self.page_size]
        )
        more = f'<a class="next" href="?page={page + 1}">Next</a>' if page * self.page_size < len(products) else ""
        return f"<h1>{category}</h1><ul>{items}</ul>{more}"

    def _render_page(self, request: web.Request, title: str, content: str) -> web.Response:
        menu = "".join(f'<a href="/category/{name}">{name}</a> ' for name in CATEGORIES)
        text = self.rewrite(
            f'<!doctype html><title>{html.escape(title)}</title><nav><a href="/">Home</a> {menu}'
            f'<a href="/cart">Cart</a></nav><main>{content}</main>'
        )
        tag = f'"{hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}"'
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304)
        return web.Response(text=text, content_type="text/html", headers={"ETag": tag})


def _render_product(product: Product) -> str:
    offer = {"@type": "Offer", "price": str(product.price), "priceCurrency": "USD"}
    data = {"@context": "https://schema.org", "@type": "Product", "name": product.name, "sku": product.sku}
    return f"""<h1>{html.escape(product.name)}</h1><span class="price">${product.price:,}</span>
    <p class="sku">{product.sku}</p><p class="description">{html.escape(product.description)}</p>
    <div class="gallery"><img src="/images/{product.id}.png"></div>
    <table><tr><th>Property</th><th>Value</th></tr><tr><td>Weight</td><td>{product.id * 10} g</td></tr></table>
    <a class="manual" href="{product.manual_path}">Manual</a><div id="stock"></div>
    <script type="application/ld+json">{json.dumps(data | {"offers": offer})}</script>
    <script>fetch("/api/stock/{product.id}").then(answer => answer.json()).then(data => {{
      document.getElementById("stock").innerHTML = `<span class="stock">${{data.stock}}</span>`;
    }});</script>"""


@asynccontextmanager
async def serve_shop(products: int = 60, **options: Any) -> AsyncIterator[Shop]:
    shop = Shop(products, **options)
    async with serve_api() as shop.api:
        shop.api.handler = shop.handle_request
        yield shop


async def serve_forever(port: int) -> None:
    runner = web.ServerRunner(web.Server(Shop().handle_request))  # type: ignore[arg-type]  # it needs no application
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve_forever(int(sys.argv[1])))
