"""Logins for two apps on one broker, each with the rights that the manual advises for its own names."""

from dataclasses import replace
from urllib.parse import urlsplit

import redis

from streamfw_nats.names import escape_name, stream_name_of
from tests.services._rabbit_control import term
from tests.services._rabbit_vhosts import permissions

from .ledger import MAIN_GROUP, OTHER_GROUP


def _names(site):
    letters = f"on-dead-letter.{MAIN_GROUP}{site}.{site}"
    return {MAIN_GROUP: [site, f"{site}_requests", f"{site}_merges", letters], OTHER_GROUP: [f"{site}_other"]}


def on_rabbit(vhost, site):
    """brokers/rabbitmq-operation.md, "Rights". Restrict the user of the vhost, and return the URL of the neighbour."""
    neighbour = replace(vhost, user=f"{vhost.user}_other")
    steps = [f"ok = rabbit_auth_backend_internal:add_user({term(neighbour.user)}, {term(vhost.password)}, <<>>)"]
    for role, user in ((MAIN_GROUP, vhost.user), (OTHER_GROUP, neighbour.user)):
        names = "|".join(_names(site)[role])
        group = f"({role}|late){site}"
        own = rf"^({names})(\.kept|\.dead|\.dead\.kept|\.{group}|\.({group}\.retry|delay)(\.[0-9]+)?)?$"
        steps.append(permissions(vhost.vhost, user, own, own, own))
    vhost.evaluate(",".join(steps))
    return neighbour.url


def on_redis(url, site):
    """brokers/redis.md, "Rights". Return the URLs of the service and of the neighbour."""
    urls = []
    with redis.Redis.from_url(url, socket_timeout=60) as client:
        for role, names in _names(site).items():
            keys = [f"~{name}{suffix}" for name in names for suffix in ("", ".dead")]
            rights = [*keys, "~streamfw:*", "~streamfw.reply.*", "+@all", "-@dangerous", "+info"]
            client.execute_command("ACL", "SETUSER", role + site, "on", f">{site}", *rights)
            urls.append(f"redis://{role}{site}:{site}@127.0.0.1:{urlsplit(url).port}")
    return urls


def on_nats(site):
    """Return the permissions of the service and of the neighbour. Each may create and use only its own streams."""
    users = {}
    for role, own in _names(site).items():
        names = [name + suffix for name in own for suffix in ("", ".dead")]
        subjects = [*names, "$JS.API.STREAM.NAMES", "streamfw.reply.>"]
        subjects += [f"$JS.API.STREAM.{verb}.KV_streamfw" for verb in ("CREATE", "INFO", "MSG.GET", "PURGE")]
        for stream in map(stream_name_of, names):
            subjects += [
                f"$JS.ACK.{stream}.>",
                f"$KV.streamfw.{escape_name(stream)}.>",
                f"$JS.API.CONSUMER.NAMES.{stream}",
            ]
            for verb in ("CREATE", "UPDATE", "INFO", "MSG.GET", "MSG.DELETE"):
                subjects.append(f"$JS.API.STREAM.{verb}.{stream}")
            for verb in ("DURABLE.CREATE", "INFO", "MSG.NEXT", "DELETE"):
                subjects.append(f"$JS.API.CONSUMER.{verb}.{stream}.*")
        users[role] = {"publish": subjects, "subscribe": ["_INBOX.>", "streamfw.reply.>"]}
    return users
