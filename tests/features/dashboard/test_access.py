"""Who may read and change."""

import re
import time

import httpx
import pytest
from fastapi import FastAPI

from streamfw.dashboard import Dashboard, access
from streamfw.dashboard.pages import PAGES
from streamfw.errors import ConfigError
from streamfw.memory import MemoryBroker

from .kit import TOKEN, Visitor, fail, form_of, letters_of, links_of, resolved, text_of, visiting, visitor_of


@pytest.mark.parametrize("token", [None, ""])
def test_a_dashboard_without_a_token_is_refused(app, token):
    for target in (app, MemoryBroker()):
        with pytest.raises(ConfigError, match="STREAMFW_HTTP_TOKEN"):
            Dashboard(target, token=token)


@pytest.mark.slow
async def test_a_link_signs_in_and_leaves_no_token_in_the_address(app):
    async with visiting(app, signed_in=False) as visitor:
        for wrong in ("", "other"):
            assert (await visitor.get("/login", params={"token": wrong})).status_code == 401
        assert not visitor.cookies
        page = await visitor.get("/login", params={"token": TOKEN})
        assert (page.status_code, page.url.raw_path) == (200, b"/")


async def test_nothing_is_shown_without_the_token(app):
    async with visiting(app, signed_in=False) as near, visitor_of(near.dashboard, "ops.example", "192.0.2.1") as far:
        for visitor in (near, far):
            for path in (*PAGES, "missing"):
                page = await visitor.get(f"/{path}")
                assert page.status_code == (404 if path == "missing" else 401)
                assert "shop" not in page.text and "orders" not in page.text
        assert (await far.post("/login", data={"token": "wröng"})).status_code == 401
        assert (await far.get("/", headers={"authorization": f"Bearer {TOKEN}"})).status_code == 200
        await far.sign_in()
        page = await far.sees("/", "orders")
        assert TOKEN not in page.text + str(dict(far.cookies))
        assert (await far.submit(page, "logout")).status_code == 401


async def test_a_cookie_expires_and_cannot_be_forged(app, monkeypatch):
    async with visiting(app, signed_in=False) as visitor:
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
    assert answer.headers["location"] == "./"


async def test_a_change_needs_the_token_and_a_form_of_this_site(app, visitor):
    await fail(app, "no stock")
    path, values = form_of(await visitor.confirmation("Delete"), "purge")
    for data, headers in (
        (values, {"cookie": ""}),
        ({**values, "form_key": ""}, ""),
        (values, {"cookie": "", "authorization": "Bearer "}),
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
        await mounted.sign_in("/ops/queues")
        page = await mounted.sees("/ops/queues", "1 dead letter in orders.dead")
        assert all(one.startswith(("/ops/queues/", "#")) for one in links_of(page, ""))
        assert (await mounted.get("/ops/queues/static/dashboard.css")).status_code == 200
        page = await mounted.get(links_of(await mounted.get(links_of(page, "1 dead")[0]), "Delete 1")[0])
        assert "1 dead letter deleted" in text_of(await mounted.submit(page, "purge"))


async def test_signing_out_ends_the_session_for_a_copy_of_its_cookie(app, monkeypatch):
    async with visiting(app, signed_in=False) as visitor, visitor_of(visitor.dashboard) as colleague:
        await visitor.sign_in()
        await colleague.sign_in()
        copy = {"cookie": "=".join(*visitor.cookies.items())}
        assert (await visitor.get("/", headers=copy)).status_code == 200
        assert (await visitor.post("/logout")).status_code == 403  # without the key of a form
        await visitor.submit(await visitor.get("/"), "logout")
        assert (await visitor.get("/", headers=copy)).status_code == 401
        assert (await colleague.get("/")).status_code == 200
    monkeypatch.setattr(access, "time", type("Later", (), {"time": lambda: time.time() + 2}))
    async with visiting(app, signed_in=False) as restarted:
        assert (await restarted.get("/", headers=copy)).status_code == 401


def mounted(dashboard, root_path):
    web = FastAPI()
    web.root_path = root_path
    web.mount("/queues", dashboard)
    return web


@pytest.mark.parametrize(
    ("path", "stripped", "outer_root"),
    [
        ("", "/ops/queues", None),
        ("/ops/queues", "/ops/queues", None),
        ("/ops/queues/", "", None),
        ("", "/ops", ""),
        ("/ops", "/ops", ""),
        ("/ops/queues", "/ops", ""),
        ("", "/ops", "/ops"),
        ("", "", "/ops"),
    ],
)
async def test_below_the_path_of_a_proxy(app, path, stripped, outer_root):
    async def proxy(scope, receive, send):
        assert scope["path"].startswith("/ops/queues/")
        headers = [(name, b"127.0.0.1:8090" if name == b"host" else value) for name, value in scope["headers"]]
        await web(scope | {"path": scope["path"].removeprefix(stripped), "headers": headers}, receive, send)

    await fail(app, "no stock")
    far = Visitor(transport=httpx.ASGITransport(proxy), base_url="http://ops.example", follow_redirects=True)
    far.headers["origin"] = "http://ops.example"
    async with visiting(app, signed_in=False, path=path) as near, far:
        web = near.dashboard if outer_root is None else mounted(near.dashboard, outer_root)
        action, values = form_of(await far.get("/ops/queues/letters?name=orders.dead"), "login")
        page = await far.post(action, data=values | {"token": TOKEN})
        assert (await far.get(resolved(page, re.search(r'href="([^"]*css)"', page.text)[1]))).status_code == 200
        page = await far.get(links_of(page, "Delete 1")[0])
        assert "1 dead letter deleted" in text_of(await far.submit(page, "purge"))
        assert set(links_of(await far.get("/ops/queues/a/b"), "Overview")) == {"/ops/queues/"}
        assert (await far.submit(page, "logout")).status_code == 401
        assert not far.cookies


async def test_an_error_leads_back(visitor, monkeypatch):
    came_from = {"referer": "https://ops.example/prefix/letters?name=orders.dead"}
    for page in (
        await visitor.get("/queue?broker=missing", headers=came_from),
        await visitor.post("/purge", headers=came_from),
        await visitor.post("/purge", headers=came_from | {"cookie": ""}),
    ):
        assert page.is_client_error and links_of(page, "Back") == ["/letters?name=orders.dead"]
    for referer in ("", "http://localhost/purge", "http://localhost/queue?broker=missing", 'http://a/dead?"><'):
        assert links_of(await visitor.get("/queue?broker=missing", headers={"referer": referer}), "Back") == []

    monkeypatch.setitem(PAGES, "dead", lambda site, request: {}["4111"])
    transport = httpx.ASGITransport(visitor.dashboard, raise_app_exceptions=False)
    async with Visitor(transport=transport, base_url=visitor.base_url, cookies=visitor.cookies) as other:
        page = await other.get("/dead", headers=came_from)
    assert (page.status_code, links_of(page, "Back")) == (500, ["/letters?name=orders.dead"])
    assert "4111" not in page.text
