"""Cookies, logins, rendering and downloads, against the generated shop and a real Chromium."""

import asyncio
import contextlib
import gzip
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import CollectContext, CollectRequest, Permanent, Record, Rejected
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.web.crawl import CrawlSource
from plugins.web.options import CrawlOptions
from tests.page.browser import NEEDS_BROWSER
from tests.plugins.web.shop import PASSWORD, USER, Shop, build_pdf, serve_shop
from tests.support.plugin_contexts import change_context

SELECTORS = {"sku": ".sku", "stock": ".stock", "manual": "a.manual@href"}
FIELDS = {name: {"css": css, "optional": True} for name, css in SELECTORS.items()}


class Crawl:
    """One run of the source. `products`: its records that have a SKU."""

    def __init__(self, shop: Shop, folder: Path = Path(), **context: Any) -> None:
        self.shop, self._context = shop, {"roots": FolderRoots(folder), **context}
        self.records, self.rejected, self.warnings = list[Record](), list[Rejected](), list[str]()
        self.notes = list[str]()

    async def run(self, start: str = "/", **options: Any) -> "Crawl":
        decoded = decode_options(CrawlOptions, {"urls": [self.shop.build_url(start)], "fields": FIELDS, **options})
        context = make_context(decoded, http=self.shop.api.pool.get_session)
        source, request = CrawlSource(), CollectRequest(task="t", run="r")
        await source.initialize(
            change_context(
                context, warn=self.warnings.append, note=self.notes.append, budget=self.shop.api, **self._context
            )
        )
        for plan in await source.plan(request):
            async for batch in source.collect(CollectContext(request=request, shard=plan)):
                self.records += batch.records
                self.rejected += batch.rejected
        return self

    @property
    def products(self) -> list[Record]:
        return sorted((record for record in self.records if record["sku"]), key=lambda record: record["sku"])

    def assert_complete(self) -> None:
        assert [record["sku"] for record in self.products] == [product.sku for product in self.shop.products.values()]
        assert self.rejected == []


@pytest.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr("plugins.web.crawl.RETRY_DELAY", 0)
    monkeypatch.setattr("plugins.web.downloads.RETRY_DELAY", 0)
    async with serve_shop(30) as served:
        yield served


def intercept_requests(shop: Shop, answer: Callable[[web.Request], web.Response | None]) -> None:
    async def before_request(request: web.Request) -> web.Response | None:
        return answer(request)

    shop.before_request = before_request


def make_page(text: str) -> web.Response:
    return web.Response(text=text, content_type="text/html")


def build_login(shop: Shop, password: str = PASSWORD, **more: str) -> dict[str, Any]:
    shop.login = True
    return {"url": shop.build_url("/login"), "fields": {"user": USER, "password": password}, **more}


@pytest.mark.costly
@pytest.mark.parametrize("target", ["{path}", "/check?back={path}"])
async def test_a_redirect_that_sets_a_cookie_is_passed(shop: Shop, target: str) -> None:
    def check_cookie(request: web.Request) -> web.Response | None:
        if "seen" in request.cookies or not request.path.startswith(("/products", "/check")):
            return None
        location = request.query.get("back") or target.format(path=request.path)
        cookie = {} if location.startswith("/check") else {"Set-Cookie": "seen=1; Path=/"}
        return web.Response(status=302, headers={"Location": location, **cookie})

    intercept_requests(shop, check_cookie)
    (await Crawl(shop).run()).assert_complete()


@pytest.mark.costly
@pytest.mark.parametrize(
    "suffix", ["?sid={}", "?utm_medium=x&amp;session_id={}", ";jsessionid={}", "?PHPSESSID={}", "?visit={}"]
)
async def test_session_ids_do_not_multiply_pages(shop: Shop, suffix: str) -> None:
    shop.rewrite = lambda text: text.replace(
        '<a href="/cart">', f'<a href="/products/1{suffix.format("x" + secrets.token_hex(8))}">'
    )
    crawl = await Crawl(shop).run(ignore_parameters=["vis*"], max_pages=200)
    crawl.assert_complete()
    assert any("parameter" in text for text in crawl.warnings) == ("sid={}" in suffix or "session_id" in suffix)


@pytest.mark.parametrize(
    ("values", "kept"), [(["7"], []), (["opening-talk", "closing-talk"], []), (["opening-talk"], ["sid"])]
)
async def test_a_parameter_that_selects_content_stays(shop: Shop, values: list[str], kept: list[str]) -> None:
    links = "".join(f'<a href="/talk?sid={value}">x</a>' for value in values)
    intercept_requests(shop, lambda request: make_page(links if request.path == "/" else request.path_qs))
    crawl = await Crawl(shop).run(keep_parameters=kept, robots=False)
    assert [record["url"].partition("sid=")[2] for record in crawl.records[1:]] == values


@pytest.mark.costly
@pytest.mark.parametrize("expiry", ["redirect", "401", "form", "guest", "404", "elsewhere"])
async def test_an_expired_session_is_renewed(shop: Shop, expiry: str) -> None:
    def answer_guest(request: web.Request) -> web.Response | None:
        if request.path in ("/login", "/robots.txt") or shop.sessions.get(request.cookies.get("session", "")):
            return None
        form = '<form><input name="user"><input name="password" type="password"></form>'
        if expiry.isdigit() or expiry == "elsewhere":
            return web.Response(status=int(expiry) if expiry.isdigit() else 302, headers={"Location": "/"})
        return {"form": make_page(form), "guest": make_page("<p>")}.get(expiry)

    shop.session_requests = 12
    shop.rewrite = lambda text: f'{text}<a href="/account/logout">Leave</a>'
    intercept_requests(shop, answer_guest)
    more = {"logged_in": "a[href*=logout]"} if expiry == "guest" else {}
    crawl = await Crawl(shop).run(login=build_login(shop, **more))
    crawl.assert_complete()
    assert shop.logins >= 4
    assert all(record["title"] for record in crawl.records)
    assert "/account/logout" not in shop.requested_paths


@pytest.mark.costly
async def test_answers_to_an_expired_session_do_not_spoil_the_new_one(shop: Shop) -> None:
    async def replace_cookies(request: web.Request) -> web.Response | None:
        if request.path in ("/login", "/robots.txt") or shop.sessions.get(request.cookies.get("session", "")):
            return None
        await asyncio.sleep(len(shop.requested_paths) % 4 * 0.002)
        response = web.Response(status=302, headers={"Location": "/login"})
        for name in ("form", "session"):
            response.set_cookie(name, "guest")
        return response

    shop.session_requests, shop.before_request = 20, replace_cookies
    (await Crawl(shop).run(login=build_login(shop))).assert_complete()


async def test_a_wrong_password_is_sent_once(shop: Shop) -> None:
    with pytest.raises(Permanent, match=r"login .* has failed: the next page has the form again; check login\.fields"):
        await Crawl(shop).run(login=build_login(shop, "wrong"), urls=[shop.build_url(), shop.build_url("/products/1")])
    assert [request.method for request in shop.api.requests].count("POST") == 1


async def test_a_wrong_field_name_lists_those_of_the_form(shop: Shop) -> None:
    with pytest.raises(Permanent, match="fields of its forms are: q; token, user, password"):
        await Crawl(shop).run(login=build_login(shop) | {"fields": {"email": USER}})


async def test_the_password_goes_to_no_other_server(shop: Shop) -> None:
    async with serve_shop(login=True) as other:
        redirect = web.Response(status=302, headers={"Location": other.build_url("/login")})
        intercept_requests(shop, lambda request: redirect if request.path == "/login" else None)
        with pytest.raises(Permanent, match="the password goes only to the server of login"):
            await Crawl(shop).run(login=build_login(shop))
        assert other.logins == 0


@pytest.mark.costly
async def test_a_page_beyond_the_rights_of_the_user_is_a_dead_letter(shop: Shop) -> None:
    intercept_requests(shop, lambda request: web.Response(status=403) if request.path == "/products/3" else None)
    crawl = await Crawl(shop).run(login=build_login(shop))
    assert [letter.raw for letter in crawl.rejected] == [shop.build_url("/products/3")]
    assert len(crawl.products) == len(shop.products) - 1


@pytest.mark.costly
async def test_each_file_is_downloaded_once(shop: Shop, tmp_path: Path) -> None:
    shop.session_requests = 20
    options: dict[str, Any] = {
        "download": {"fields": ["manual"], "path": "files"},
        "login": build_login(shop),
    }
    crawl = await Crawl(shop, tmp_path).run(**options)
    crawl.assert_complete()
    for record, product in zip(crawl.products, shop.products.values(), strict=True):
        assert (tmp_path / record["manual_path"]).read_bytes() == build_pdf(product.manual_path)
    assert len([*(tmp_path / "files").glob("*.pdf")]) == len(
        {product.manual_path for product in shop.products.values()}
    )
    shop.api.requests.clear()
    again = await Crawl(shop, tmp_path).run(**options)
    assert (again.products, again.warnings) == (crawl.products, crawl.warnings)
    conditions = {
        request.headers.get("If-None-Match") for request in shop.api.requests if request.path.endswith(".pdf")
    }
    assert conditions == {'"1"'}


async def test_a_304_gives_a_file_its_new_validator(shop: Shop, tmp_path: Path) -> None:
    options: dict[str, Any] = {"depth": 0, "download": {"fields": ["manual"], "path": "files"}}
    answers = [web.Response(body=b"file", headers={"ETag": '"1"'})]
    answers += [web.Response(status=304, headers={"ETag": 'W/"1"'}), web.Response(status=304)]
    intercept_requests(shop, lambda request: answers.pop(0) if request.path.endswith(".pdf") else None)
    for _ in range(3):
        crawl = await Crawl(shop, tmp_path).run("/products/1", **options)
    asked = [request.headers.get("If-None-Match") for request in shop.api.requests if request.path.endswith(".pdf")]
    assert asked == [None, '"1"', 'W/"1"']
    assert (tmp_path / crawl.records[0]["manual_path"]).read_bytes() == b"file"


@pytest.mark.parametrize("fault", ["404", "500", "page", "large", "private", "file"])
async def test_a_file_that_cannot_be_downloaded_is_a_dead_letter(shop: Shop, tmp_path: Path, fault: str) -> None:
    target = {"private": "http://169.254.169.254/", "file": "file:///etc/passwd"}.get(fault)

    def answer(request: web.Request) -> web.Response | None:
        if request.path != "/manuals/0.pdf":
            return None
        if target:
            return web.Response(status=302, headers={"Location": target})
        if fault.isdigit():
            return web.Response(status=int(fault))
        return make_page("<h1>Sorry") if fault == "page" else web.Response(body=bytes(9000))

    intercept_requests(shop, answer)
    crawl = await Crawl(shop, tmp_path, max_download=5000).run(
        "/products/1", depth=0, download={"fields": ["manual"], "path": "files"}
    )
    assert [letter.raw for letter in crawl.rejected] == [shop.build_url("/manuals/0.pdf")]
    assert [record["manual_path"] for record in crawl.records] == [None]
    assert not [*(tmp_path / "files").glob("*")]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"wait_for": ".x"}, "no effect without render"),
        ({"render": True, "wait_for": "a["}, "no CSS selector"),
        ({"render": ["products"]}, "must begin with /"),
        ({"download": {"fields": ["a"], "path": "ftp://x/y"}}, "does not support"),
        ({"download": {"fields": ["manual"], "path": "files"}}, "there is no field 'manual'"),
        ({"login": {"url": "/login", "fields": {"a": "b"}}}, "must"),
    ],
)
def test_wrong_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionErrors, match=message):
        decode_options(CrawlOptions, {"urls": ["https://example.org/"], **options})


@pytest.mark.costly
async def test_an_isolated_tenant_gets_no_browser(shop: Shop) -> None:
    with pytest.raises(Permanent, match="isolated"):
        await Crawl(shop, isolated=True).run(render=True)


@NEEDS_BROWSER
@pytest.mark.slow
@pytest.mark.campaign
async def test_scripts_run_within_the_session_and_the_rate_limit(shop: Shop) -> None:
    def expire_once(request: web.Request) -> None:
        if request.path == "/api/stock/2" and shop.logins == 1:
            shop.sessions.clear()

    shop.products = dict([*shop.products.items()][:5])
    intercept_requests(shop, expire_once)
    crawl = await Crawl(shop).run(
        render=["/products/*"],
        wait_for=".stock",
        login=build_login(shop),
        exclude=["*.pdf"],
        timeout=120,
        concurrency=1,
    )
    assert [record["stock"] for record in crawl.products] == [str(at.stock) for at in shop.products.values()]
    assert (crawl.rejected, shop.logins) == ([], 2)
    assert shop.api.taken == len(shop.requested_paths)


@NEEDS_BROWSER
@pytest.mark.slow
async def test_late_incomplete_and_leaving_pages(shop: Shop) -> None:
    pages = {
        "/": '<p class="sku">home</p><a href="/late"></a><a href="/broken"></a><a href="/leaves"></a>',
        "/late": "<body><script>setTimeout(() => document.body.innerHTML = '<p class=sku>late', 1500)</script>",
        "/broken": "<script>fetch('/fails')</script>",
        "/leaves": "<script>location = '/target'</script>",
        "/target": '<p class="sku">target</p>',
    }
    intercept_requests(shop, lambda at: make_page(pages[at.path]) if at.path in pages else web.Response(status=500))
    crawl = await Crawl(shop).run(render=True, wait_for=".sku", robots=False, timeout=120)
    assert [(at["url"].rpartition("/")[2], at["sku"]) for at in crawl.records] == [
        ("", "home"), ("late", "late"), ("target", "target")
    ]  # fmt: skip
    assert [letter.raw for letter in crawl.rejected] == [shop.build_url("/broken")]


@NEEDS_BROWSER
@pytest.mark.slow
@pytest.mark.parametrize("refused", ["", "/api/stock/2"])
async def test_a_failed_request_stops_only_if_its_pages_lack_values(shop: Shop, refused: str) -> None:
    """`/api/me` fails on every page, also on the home page, which has none of the fields."""
    shop.rewrite = lambda text: f"{text}<script>fetch('/api/me')</script>"
    intercept_requests(shop, lambda request: web.Response(status=403) if request.path == refused else None)
    urls = [shop.build_url(path) for path in ("/", "/products/1", "/products/2")]
    crawl = Crawl(shop)
    problem = "/products/2 has no stock, .*/api/stock/2 answers 403"
    with pytest.raises(Doubt, match=problem) if refused else contextlib.nullcontext():
        await crawl.run(urls=urls, depth=0, fields=SELECTORS, render=True, timeout=120)
    assert [text for text in crawl.warnings if "sandbox" not in text] == []


@NEEDS_BROWSER
@pytest.mark.slow
async def test_the_browser_logs_in_with_a_form_that_a_script_makes(shop: Shop) -> None:
    script = """<body><script>fetch('/login').then(answer => answer.text()).then(text => {
      document.body.innerHTML = text;
      document.forms[1].onsubmit = event => {
        event.preventDefault();
        fetch('/login', {method: 'POST', body: new URLSearchParams(new FormData(event.target))})
          .then(() => location = '/');
      };
    })</script>"""
    intercept_requests(shop, lambda request: make_page(script) if request.path == "/app" else None)
    login = build_login(shop) | {"url": shop.build_url("/app")}
    (await Crawl(shop).run(render=["/none"], login=login, timeout=120)).assert_complete()


@NEEDS_BROWSER
@pytest.mark.slow
async def test_a_hostile_page_gets_nothing(shop: Shop, tmp_path: Path) -> None:
    contacts = list[Any]()

    class Listener(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: Any) -> None:
            contacts.append(data)

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        contacts.append("tcp")
        writer.close()

    (secret := tmp_path / "secret.js").write_text("document.title = 'stolen'")
    udp, _ = await asyncio.get_running_loop().create_datagram_endpoint(Listener, ("127.0.0.2", 0))
    async with await asyncio.start_server(accept, "127.0.0.2") as server, serve_shop() as neighbour:
        private, stun = f"127.0.0.2:{server.sockets[0].getsockname()[1]}", udp.get_extra_info("sockname")[1]
        targets = [f"http://{private}/", "/bounce", "/cart", f"file://{secret}", neighbour.build_url("/api/stock/1")]
        page = f"""<title>safe</title><link rel="preconnect" href="http://{private}">
        <link rel="prefetch" href="http://{private}/"><img src="http://{private}/"><script src="file://{secret}"></script>
        <iframe src="http://{private}/"></iframe><iframe src="file://{secret}"></iframe><iframe src="/bounce"></iframe>
        <script>
        const attempts = [
          () => new WebSocket('ws://{private}/'), () => new EventSource('http://{private}/'),
          () => navigator.sendBeacon('http://{private}/'), () => window.open('http://{private}/'),
          () => new WebTransport('https://127.0.0.2:{stun}/'),
          ...[Worker, SharedWorker].map(Kind => () =>
            new Kind(URL.createObjectURL(new Blob(["fetch('http://{private}/')"])))),
          () => {{
            const peer = new RTCPeerConnection({{iceServers: [{{urls: 'stun:127.0.0.2:{stun}'}},
              {{urls: 'turn:{private}?transport=tcp', username: 'a', credential: 'b'}}]}});
            peer.createDataChannel('x');
            peer.createOffer().then(offer => peer.setLocalDescription(offer));
          }}];
        for (const attempt of attempts) try {{ attempt(); }} catch {{}}
        Promise.allSettled({targets}.map(url => fetch(url).then(answer => answer.text()))).then(results =>
          setTimeout(() => document.body.innerHTML = `<p class=sku>${{results.map(at => at.status)}}`, 1500));
        </script>"""

        def answer(request: web.Request) -> web.Response | None:
            if request.path == "/bounce":
                return web.Response(status=302, headers={"Location": f"http://{private}/"})
            return make_page(page) if request.path == "/" else None

        intercept_requests(shop, answer)
        crawl = await Crawl(shop).run(render=True, wait_for=".sku", depth=0, timeout=120)
    udp.close()
    assert [(at["title"], at["sku"]) for at in crawl.records] == [("safe", ",".join(["rejected"] * len(targets)))]
    assert (contacts, "/cart" in shop.requested_paths) == ([], False)
    assert all(any(word in text for text in crawl.notes) for word in ("robots.txt", "127.0.0.2"))


async def test_a_public_page_may_not_use_a_private_address_that_the_node_may_use(shop: Shop, tmp_path: Path) -> None:
    class Network:
        async def check_host(self, host: str, port: int) -> list[str]:
            return ["93.184.216.34" if port == shop.api.server.port else host]

    async with serve_shop() as database:
        shop.rewrite = lambda text: text.replace('href="/manuals/', f'href="{database.build_url("/manuals/")}')
        crawl = await Crawl(shop, tmp_path, network=Network()).run(
            "/products/1", depth=0, download={"fields": ["manual"], "path": "files"}
        )
    assert ["may not use a private address" in letter.reason for letter in crawl.rejected] == [True]
    assert database.requested_paths == []


async def test_a_cookie_keeps_its_quotes(shop: Shop) -> None:
    def answer(request: web.Request) -> web.Response:
        response = make_page(f'<a href="/next"></a><p class="sku">{request.headers.get("Cookie", "")}')
        response.headers["Set-Cookie"] = r'user="2|a\073b="'
        return response

    intercept_requests(shop, answer)
    assert [at["sku"] for at in (await Crawl(shop).run(robots=False)).products] == [r'user="2|a\073b="']


async def test_links_with_numeric_entities_stay_intact(shop: Shop) -> None:
    links = '<a href="/a?x=1&#038;y=2"></a><a href="/b?x=1&#038;ref=2&#x26;y&#x3D;3"></a><a href="/c?ref=1"></a>'
    intercept_requests(shop, lambda _: make_page(links))
    await Crawl(shop).run(ignore_parameters=["ref"], robots=False)
    assert sorted(shop.requested_paths) == ["/", "/a?x=1&y=2", "/b?x=1&y=3", "/c"]


@pytest.mark.costly
async def test_single_sign_on_with_an_old_form(shop: Shop) -> None:
    """The form is in Latin-1, between the rows of a table, and needs a parameter from the site."""

    async def answer_provider(request: web.Request) -> web.Response:
        if request.method == "POST" and await request.text() == "state=7&user=ada&password=gr%FCn":
            return make_page(f'<form method=post action="{shop.build_url("/acs")}"><input name=SAMLResponse value=a>')
        return make_page(f"""<meta charset="iso-8859-1"><table><form method="post"><tr><td><input type="hidden"
        name="state" value="{request.query.get("state")}"><input name="user"><input name="password"></form></table>""")

    def answer_site(request: web.Request) -> web.Response | None:
        if request.method == "POST":
            return web.Response(status=302, headers={"Location": "/", "Set-Cookie": "in=1"})
        redirect = web.Response(status=302, headers={"Location": provider.build_url("/form?state=7")})
        return None if "in" in request.cookies else redirect

    async def omit_charset(request: web.Request) -> web.Response:
        (response := await answer_provider(request)).charset = None
        return response

    async with serve_shop() as provider:
        provider.before_request = omit_charset
        intercept_requests(shop, answer_site)
        login = {"url": provider.build_url("/form"), "fields": {"user": USER, "password": "grün"}}
        (await Crawl(shop).run(login=login, robots=False)).assert_complete()


async def test_files_are_stored_as_they_are_and_requested_once(shop: Shop, tmp_path: Path) -> None:
    archive = gzip.compress(b"content")

    def answer(request: web.Request) -> web.Response:
        if request.path == "/":
            links = ("/a.gz#1", "/a.gz#2", "/b.zip", "/c.pdf")
            return make_page("".join(f'<a href="{link}"></a>' for link in links))
        if request.path == "/c.pdf":
            return web.Response(status=302, headers={"Location": other.build_url("/c"), "Set-Cookie": "ticket=1"})
        headers = {"Content-Encoding": "gzip"} if request.path == "/a.gz" else {"Content-Type": "text/html"}
        return web.Response(body=archive, headers=headers)

    intercept_requests(shop, answer)
    async with serve_shop() as other:
        intercept_requests(other, lambda at: web.Response(body=archive) if "ticket" in at.cookies else None)
        crawl = await Crawl(shop, tmp_path).run(
            fields={"files": ["a@href"]}, download={"fields": ["files"], "path": "files"}, robots=False
        )
    assert [(tmp_path / path).read_bytes() for path in crawl.records[0]["files_path"]] == [archive] * 4
    assert sorted(shop.requested_paths) == ["/", "/a.gz", "/b.zip", "/c.pdf"]


@NEEDS_BROWSER
@pytest.mark.slow
async def test_a_cookie_from_a_script_reaches_all_requests(shop: Shop) -> None:
    def answer(request: web.Request) -> web.Response:
        if "passed" not in request.cookies:
            return make_page("<script>document.cookie = 'passed=1'; location.reload()</script>")
        if request.path == "/missing":
            return web.Response(status=404)
        script = "fetch('/missing').then(() => document.querySelector('p').className = 'sku')"
        text = f'<p class="{request.path[1:]}">Größe 日本</p><a href="/sku"></a><a href="#/cups"></a>'
        text += f"<script>{script}</script>"
        return web.Response(body=text.encode(), content_type="text/html")

    intercept_requests(shop, answer)
    crawl = await Crawl(shop).run(render=["/"], wait_for=".sku", robots=False, timeout=120)
    assert [record["sku"] for record in crawl.records] == ["Größe 日本"] * 2
    assert all(any(word in text for text in crawl.notes) for word in ("/missing answers 404", "routes after a #"))


@NEEDS_BROWSER
@pytest.mark.slow
@pytest.mark.campaign
async def test_an_application_with_a_token_logs_in_again(shop: Shop) -> None:
    application = """<body><script>
    const show = html => document.body.innerHTML = html;
    if (location.pathname == '/enter' && !localStorage.token) {
      show('<input id="user"><input id="password" type="password">');
      onkeydown = event => event.key == 'Enter' && fetch('/token', {method: 'POST', body: password.value})
        .then(answer => answer.text()).then(token => show(localStorage.token = sessionStorage.token = token));
    } else fetch(`/data${location.pathname}`, {headers: {Authorization: localStorage.token && sessionStorage.token}})
      .then(answer => answer.text()).then(show);
    </script>"""

    def answer(request: web.Request) -> web.Response:
        if request.path == "/token":
            shop.logins += 1
            return web.Response(text=str(shop.logins))
        if not request.path.startswith("/data"):
            return make_page(application)
        if request.headers["Authorization"] != ("1" if request.path == "/data/" else "2"):
            return web.Response(status=401)
        return make_page(f'<p class="sku">{request.path}</p><a href="/next"></a>')

    intercept_requests(shop, answer)
    login = {"url": shop.build_url("/enter"), "fields": {"user": USER, "password": PASSWORD}}
    crawl = await Crawl(shop).run(render=True, wait_for=".sku", login=login, robots=False, timeout=120)
    assert [record["sku"] for record in crawl.records] == ["/data/", "/data/next"]


@NEEDS_BROWSER
@pytest.mark.slow
async def test_the_browser_sends_a_bound_password_to_no_other_host(shop: Shop) -> None:
    form = '<form action="http://other.invalid/"><input name="user"><input name="password"><button></button></form>'
    intercept_requests(shop, lambda _: make_page(form))
    with pytest.raises(Permanent, match="a secret that may not go there"):
        await Crawl(shop, secrets={PASSWORD: ["127.0.0.1"]}).run(render=True, login=build_login(shop), timeout=120)


@NEEDS_BROWSER
@pytest.mark.slow
async def test_a_page_of_another_site_cannot_use_the_headers_of_the_task(shop: Shop) -> None:
    async with serve_shop() as other:
        script = f"fetch('{shop.build_url('/delete')}').catch(String).then(() => document.body.className = 'sku')"
        intercept_requests(other, lambda _: make_page(f"<body><script>{script}</script>"))
        intercept_requests(shop, lambda _: make_page(f'<a href="{other.build_url("/evil")}"></a>'))
        await Crawl(shop).run(
            render=["/evil"], wait_for=".sku", hosts=["127.0.0.1"], headers={"X-Key": "k"}, robots=False, timeout=120
        )
    assert [(at.path, "X-Key" in at.headers) for at in shop.api.requests] == [("/", True), ("/delete", False)]
