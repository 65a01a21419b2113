"""Asks for the versions of servers that variables can replace, as facts of a scenario."""

import aiormq

from tests.services.mysql import MySql

__all__ = ["mysql_version", "rabbit_version"]


def mysql_version(database: MySql) -> dict[str, str]:
    """Return the version of MySQL or MariaDB, by its name."""
    version = database.sql("select version()")[0][0]
    return {"MariaDB" if "MariaDB" in version else "MySQL": version.partition("-")[0]}


async def rabbit_version(url: str) -> dict[str, str]:
    """Return the version of RabbitMQ, by its name."""
    connection = await aiormq.connect(url)
    try:
        return {"RabbitMQ": str((connection.server_properties or {})["version"])}
    finally:
        await connection.close()
