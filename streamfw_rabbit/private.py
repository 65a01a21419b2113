"""The private and undocumented names of aiormq and rstream that this package uses.

Any release of these libraries may drop such a name. `PrivateParts.require` checks the names before they are used, so
that the user gets a clear error. The arguments of `PrivateParts` are the library, a version that has all the names,
what fails without them, and the names per ``module:Class``, separated by spaces.
"""

from streamfw.private import PrivateParts

AIORMQ = PrivateParts(
    "aiormq",
    "7.2.8",
    "streamfw cannot read from RabbitMQ or write to it",
    {
        "aiormq:Connection": "_Connection__reader _on_reader_done channels closing connection_tune "
        "server_properties update_secret write_queue",
        "aiormq:Channel": "_get_frame _on_get_frame _read_content consumers create_future create_task lock "
        "rpc rpc_frames write_queue",
        "aiormq.connection:FrameReceiver": "reader",
    },
)

RSTREAM = PrivateParts(
    "rstream",
    "1.1.2",
    "ServerOffsets cannot store offsets",
    {"rstream.client:Client": "_conn add_stream authenticate is_connection_alive query_offset store_offset"},
)
