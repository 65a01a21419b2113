"""SQL for sharing a concurrency limit among the processes of a group; see `streamfw.contracts.limits`.

A *permit* is the right to run one handler under the limit. A process *reserves* as many permits as it needs. While it
holds permits or waits for one, it has a row in the table ``member`` whose column `reserved` is set. This row is
separate from the row of the process's source.

Processes of earlier releases can run at the same time, and their sources do not reserve permits. They *divide* the
limit among themselves with the SQL function ``share_keys``, and take only the permits that no row of ``member`` holds.
If there are more such sources than permits, the sources that joined last *stand by*: they get no share. While a source
of an earlier release runs, all sources use its limit to decide which of them stand by.

A source of an earlier release must keep its last permit. Otherwise its workers would wait for ever with the messages
that they have claimed. So if those sources have one permit each and no permit is left, a new process does not reserve
permits. It divides the limit as they do, and stands by.

The SQL functions ``reserve_permits`` and ``share_keys`` are in ``migrations/queues/11_reserved_permits.sql``.
``rates/store.py`` runs the statements below, and decides whether a process reserves or divides.
"""

from __future__ import annotations

from typing import Final

RESERVED_PERMITS_VERSION: Final = 11  # the version of the queues' schema from which permits can be reserved


# $1 queue, $2 group. Counts the sources that divide the limit instead of reserving permits.
COUNT_DIVIDING_SOURCES_SQL: Final = """
select count(*) from {schema}.member m join {schema}.consumer c on c.id = m.consumer
where c.queue = $1 and c.grp = $2 and m.until > now() and m.reserved is null
  and (m.total is not null or m.permits > 0)"""
# $1 queue, $2 group, $3 the process's token, and then the fields of `PermitClaim`. Returns the fields of `PermitGrant`.
RESERVE_PERMITS_SQL: Final = "select * from {schema}.reserve_permits($1, $2, $3, $4, $5, $6, $7, $8, $9)"
