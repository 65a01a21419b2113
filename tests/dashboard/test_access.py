"""Who may read and change."""

import re
import time

import httpx
import pytest
from fastapi import FastAPI

from streamfw.dashboard import Dashboard, access
from streamfw.dashboard.pages import PAGES
from streamfw.errors import ConfigError

from .kit import TOKEN, Visitor, fail, form_of, letters_of, links_of, text_of, visiting, visitor_of


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:1", "127.0.0.1:8090", "[::1]:8090"])
async def test_loopback_names_are_answered(visitor, host):
    assert (await visitor.get("/", headers={"host": host})).status_code == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "shop.example"},
        {"host": "localhost.shop.example"},
        {"host": "127.0.0.1.shop.example:8090"},
        {"host": "shop.example@localhost"},
        {"host": ""},
        {"x-forwarded-for": "127.0.0.1"},
        {"forwarded": "for=192.0.2.1"},
    ],
)
async def test_other_names_and_proxies_are_refused(visitor, headers):
    for path in ("/", "/login", "/static/dashboard.js"):
        page = await visitor.get(path, headers=headers)
        assert (page.status_code, "--remote" in page.text) == (403, True)


async def test_another_machine_is_refused_whatever_name_it_gives(visitor):
    async with visitor_of(visitor.dashboard, client="192.0.2.1") as stranger:
        assert (await stranger.get("/")).status_code == 403


async def test_a_remote_dashboard_tells_nothing_without_the_token(app):
    with pytest.raises(ConfigError, match="STREAMFW_HTTP_TOKEN"):
        Dashboard(app, remote=True)
    async with visiting(app, remote=True) as near, visitor_of(near.dashboard, "ops.example", "192.0.2.1") as far:
        for visitor in (near, far):
            for path in (*PAGES, "missing"):
                page = await visitor.get(f"/{path}")
                assert page.status_code == (404 if path == "missing" else 401)
                assert "shop" not in page.text and "orders" not in page.text
        assert (await far.post("/login", data={"token": "wröng"})).status_code == 401
        assert (await far.get("/", headers={"authorization": f"Bearer {TOKEN}"})).status_code == 200
        await far.sign_in()
        assert TOKEN not in (await far.sees("/", "orders")).text + str(dict(far.cookies))
        assert (await far.post("/logout")).status_code == 401


async def test_a_cookie_expires_and_cannot_be_forged(app, monkeypatch):
    async with visiting(app, remote=True) as visitor:
        answer = await visitor.post("/login", data={"token": TOKEN}, follow_redirects=False)
        assert "HttpOnly" in answer.headers["set-cookie"] and "SameSite=lax" in answer.headers["set-cookie"]
        ((name, value),) = visitor.cookies.items()
        for forged in ("9" + value, value[:-1], "", "..", TOKEN):
            assert (await visitor.get("/", headers={"cookie": f"{name}={forged}"})).status_code == 401
        assert (await visitor.get("/")).status_code == 200
        monkeypatch.setattr(
            access, "time", type("Later", (), {"time": lambda: time.time() + access.SESSION_SECONDS + 1})
        )
        assert (await visitor.get("/")).status_code == 401


@pytest.mark.parametrize(
    "then", ["//shop.example", "/shop.example", "\\shop.example", "https://shop.example", "a\r\nb"]
)
async def test_signing_in_leads_to_no_other_site(visitor, then):
    answer = await visitor.post("/login", data={"token": TOKEN, "next": then}, follow_redirects=False)
    assert answer.headers["location"] == "/"


async def test_a_change_needs_the_token_and_a_form_of_this_site(app, visitor):
    await fail(app, "no stock")
    assert links_of(await visitor.confirmation("Purge"), "Sign in to purge")
    await visitor.sign_in()
    path, values = form_of(await visitor.confirmation("Purge"), "purge")
    for data, headers in (
        (values, {"cookie": ""}),
        ({**values, "form_key": ""}, {}),
        (values, {"origin": "http://localhost:9"}),
        (values, {"origin": "null"}),
        (values, {"sec-fetch-site": "same-site"}),
    ):
        assert (await visitor.post(path, data=data, headers=headers)).status_code == 403
    assert (await visitor.get(path, params=values)).status_code == 405
    assert (await visitor.post(path, content=b"x" * 3_000_000)).status_code == 413
    assert len(await letters_of(app)) == 1
    assert (await visitor.post(path, data=values, headers={"origin": "http://localhost:8090"})).status_code == 200
    assert await letters_of(app) == []


async def test_another_site_may_link_but_not_make_it_read(visitor):
    for kind, status in (("document", 200), ("image", 403), ("iframe", 403), ("empty", 403)):
        headers = {"sec-fetch-site": "cross-site", "sec-fetch-dest": kind}
        assert (await visitor.get("/letters?name=orders.dead", headers=headers)).status_code == status


async def test_without_a_token_nothing_can_be_changed(app):
    async with visiting(app, token=None) as visitor:
        assert (await visitor.post("/login", data={"token": ""})).status_code == 401
        page = await visitor.post("/pause", data={"handler": "ship"}, headers={"authorization": "Bearer "})
        assert (page.status_code, "STREAMFW_HTTP_TOKEN" in page.text) == (403, True)


async def test_every_answer_has_the_policy(visitor):
    for path in (*PAGES, "login", "missing", "static/dashboard.js", "static/missing"):
        page = await visitor.get(f"/{path}")
        assert page.status_code != 500
        policy = page.headers["content-security-policy"]
        assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy and "unsafe" not in policy
        assert " style=" not in page.text and "<style" not in page.text and "<script>" not in page.text


async def test_mounted_in_fastapi(app, visitor):
    web = FastAPI()
    web.mount("/ops/queues", visitor.dashboard)
    await fail(app, "no stock")
    async with visitor_of(web) as mounted:
        page = await mounted.sees("/ops/queues", "1 dead letter in orders.dead")
        assert all(one.startswith(("/ops/queues/", "#")) for one in links_of(page, ""))
        assert (await mounted.get("/ops/queues/static/dashboard.css")).status_code == 200
        await mounted.sign_in("/ops/queues")
        page = await mounted.get(links_of(await mounted.get(links_of(page, "1 dead")[0]), "Purge 1")[0])
        assert "1 dead letter purged" in text_of(await mounted.submit(page, "purge"))


async def test_a_proxy_that_adds_no_header_is_known_by_its_protocol(visitor):
    async def nginx(scope, receive, send):
        await visitor.dashboard(scope | {"http_version": "1.0"}, receive, send)

    async with visitor_of(nginx, "127.0.0.1:8000") as stranger:
        assert (await stranger.get("/letters?name=orders.dead")).status_code == 403


async def test_signing_out_ends_the_session_for_a_copy_of_its_cookie(app, monkeypatch):
    async with visiting(app, remote=True) as visitor, visitor_of(visitor.dashboard) as colleague:
        await visitor.sign_in()
        await colleague.sign_in()
        copy = {"cookie": "=".join(*visitor.cookies.items())}
        assert (await visitor.get("/", headers=copy)).status_code == 200
        await visitor.post("/logout")
        assert (await visitor.get("/", headers=copy)).status_code == 401
        assert (await colleague.get("/")).status_code == 200
    monkeypatch.setattr(access, "time", type("Later", (), {"time": lambda: time.time() + 2}))
    async with visiting(app, remote=True) as restarted:
        assert (await restarted.get("/", headers=copy)).status_code == 401


@pytest.mark.parametrize(("path", "strips"), [("", True), ("/ops/queues", True), ("/ops/queues/", False)])
async def test_below_the_path_of_a_proxy(app, path, strips):
    async def proxy(scope, receive, send):
        assert scope["path"].startswith("/ops/queues/")
        headers = [(b"x-forwarded-host" if name == b"host" else name, value) for name, value in scope["headers"]]
        inner = scope["path"].removeprefix("/ops/queues" if strips else "")
        await near.dashboard(
            scope | {"path": inner, "headers": [*headers, (b"host", b"127.0.0.1:8090")]}, receive, send
        )

    async def follow(page, link, **form):
        method = "POST" if form else "GET"
        return await far.request(
            method, page.url.join(link), data=form, headers={"origin": "http://ops.example"} if form else {}
        )

    await fail(app, "no stock")
    far = Visitor(transport=httpx.ASGITransport(proxy), base_url="http://ops.example", follow_redirects=True)
    async with visiting(app, remote=True, path=path) as near, far:
        page = await far.get("/ops/queues/letters?name=orders.dead")
        action, values = form_of(page, "login")
        page = await follow(page, action, **values, token=TOKEN)
        assert (await follow(page, re.search(r'href="([^"]*css)"', page.text)[1])).status_code == 200
        page = await follow(page, links_of(page, "Purge 1")[0])
        action, values = form_of(page, "purge")
        assert "1 dead letter purged" in text_of(await follow(page, action, **values))
        missing = await far.get("/ops/queues/a/b")
        assert (await follow(missing, links_of(missing, "Overview")[0])).url.path == "/ops/queues/"
        assert (await follow(page, form_of(page, "logout")[0], any="")).status_code == 401
        assert not far.cookies
