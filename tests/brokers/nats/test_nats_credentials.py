"""A login with a credentials file, on a server that trusts an operator."""

import base64
import json
import os

import nkeys

from tests.services import nats

from .kit import broker_of
from .test_nats_access import SECRET, assert_refused, assert_works


def _key(prefix):
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), prefix))


def _jwt(issuer, subject, kind, **claims):
    """See https://github.com/nats-io/nats-architecture-and-design, ADR-14."""

    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    head = {"typ": "JWT", "alg": "ed25519-nkey"}
    body = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode()}
    body["nats"] = {"type": kind, "version": 2, **claims}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in (head, body))
    return (signed + b"." + encoded(issuer.sign(signed))).decode()


async def test_a_credentials_file(services_directory, tmp_path):
    operator, user = _key(nkeys.PREFIX_BYTE_OPERATOR), _key(nkeys.PREFIX_BYTE_USER)
    system, shop = _key(nkeys.PREFIX_BYTE_ACCOUNT), _key(nkeys.PREFIX_BYTE_ACCOUNT)
    unlimited = dict.fromkeys(["subs", "data", "payload"], -1)
    limits = unlimited | dict.fromkeys(["conn", "imports", "exports", "disk_storage", "streams", "consumer"], -1)
    accounts = {system: _jwt(operator, system, "account"), shop: _jwt(operator, shop, "account", limits=limits)}

    def creds(seed):
        jwt = f"-----BEGIN NATS USER JWT-----\n{_jwt(shop, user, 'user', **unlimited)}\n------END NATS USER JWT------\n"
        (path := tmp_path / "shop.creds").write_text(f"{jwt}\n-----BEGIN USER NKEY SEED-----\n{seed}\n")
        return path

    with nats.own(
        services_directory,
        authorization={"timeout": 60},
        operator=_jwt(operator, operator, "operator"),
        system_account=system.public_key.decode(),
        resolver="MEMORY",
        resolver_preload={key.public_key.decode(): jwt for key, jwt in accounts.items()},
    ) as server:
        url = f"nats://127.0.0.1:{server.port}"
        await assert_works(broker_of(url, creds=creds(user.seed.decode())))
        another = _key(nkeys.PREFIX_BYTE_USER).seed.decode()
        await assert_refused(broker_of(url, creds=creds(another)), "refuses the login")
        await assert_refused(broker_of(url, creds=creds(SECRET)), "lacks a user's JWT or seed")
