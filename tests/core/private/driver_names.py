"""The private and undocumented names of the drivers that have an upper bound, in the notation of `PrivateParts`.

pip holds these drivers at the tested minor release, so no app checks the names. A test does, before a bound is raised.
"""

from types import SimpleNamespace

import asyncmy


class MySqlProtocol(asyncmy.connection._MySQLProtocol):
    """The compiled class shows its attributes only on an instance, and takes an argument."""

    def __init__(self):
        super().__init__(SimpleNamespace(create_future=lambda: None))


# For each of our packages, the names by their owner.
DRIVER_NAMES = {
    "streamfw_postgres": {
        "asyncpg:Connection": "_addr _copy_in _do_execute _execute _executemany _get_statement _listeners "
        "_on_release _params _prepare _protocol _server_caps _top_xact _transport",
        "asyncpg:Pool": "_acquire _holders",
        "asyncpg.connect_utils": "_can_use_connection _create_ssl_connection _parse_connect_arguments",
        "asyncpg.pool:PoolConnectionHolder": "_in_use _proxy _release _setup_inactive_callback",
        "asyncpg.pool:PoolConnectionProxy": "_con _detach _holder",
        "asyncpg.protocol:Protocol": "_is_cancelling queries_count set_connection",
        "asyncpg.transaction:Transaction": "_state",
    },
    "streamfw_kafka": {
        "aiokafka.protocol.produce:ProduceRequest": "_topics",
        "aiokafka.conn:AIOKafkaConnection": "_closed_fut _last_action _loop _reader _request_timeout _requests "
        "_send_sasl_token _writer connected",
        "aiokafka.record.default_records": "_DefaultRecordBatchBuilderPy",
        "aiokafka.protocol.group:JoinGroupRequest": "_group_protocols",
        "aiokafka.client:AIOKafkaClient": "_conns _get_conn _md_synchronizer _metadata_update "
        "_on_connection_closed _request_timeout_ms _sync_task add_topic bootstrap cluster force_metadata_update send",
        "aiokafka:AIOKafkaConsumer": "_client _closed _coordinator _fetcher _group_id _subscription",
        "aiokafka.consumer.fetcher": "READ_COMMITTED",
        "aiokafka.consumer.fetcher:Fetcher": "_fetch_max_wait_ms _fetch_task _notify _pending_tasks _records "
        "_wait_consume_future fetched_records",
        "aiokafka.consumer.fetcher:FetchResult": "_partition_records _update_position check_assignment getall has_more",
        "aiokafka.consumer.fetcher:PartitionRecords": "_aborted_producers _check_crcs _consume_aborted_up_to "
        "_isolation_level _records next_fetch_offset",
        "aiokafka.consumer.group_coordinator:GroupCoordinator": "_commit_refresh_task _coordination_task "
        "_do_commit_offsets _do_heartbeat _heartbeat_task _lookup_assignor _send_req check_errors coordinator_dead "
        "coordinator_id ensure_coordinator_known generation group_id member_id request_rejoin",
        "aiokafka.consumer.subscription_state:SubscriptionState": "_last_fetch_ended abort_waiters subscription topics",
        "aiokafka.consumer.subscription_state:Subscription": "assignment",
        "aiokafka.consumer.subscription_state:Assignment": "state_value tps",
        "aiokafka.consumer.subscription_state:TopicPartitionState": "has_valid_position highwater lso position "
        "timestamp",
        "aiokafka.coordinator.assignors.sticky.sticky_assignor:StickyPartitionAssignor": "generation "
        "member_assignment on_generation_assignment",
        "aiokafka.record.default_records:_DefaultRecordBatchPy": "_buffer _maybe_uncompress _num_records _pos",
        "aiokafka:AIOKafkaProducer": "_sender _txn_manager client",
        "aiokafka.producer.sender:Sender": "sender_task",
        "aiokafka.producer.transaction_manager:TransactionManager": "_transaction_waiter fatal_error",
    },
    "streamfw_rabbit": {
        "aiormq:Connection": "_Connection__reader _on_reader_done channels closing connection_tune "
        "server_properties update_secret write_queue",
        "aiormq:Channel": "_get_frame _on_get_frame _read_content consumers create_future create_task lock "
        "rpc rpc_frames write_queue",
        "aiormq.connection:FrameReceiver": "reader",
        "rstream.client:Client": "_conn add_stream authenticate is_connection_alive query_offset store_offset",
    },
    "streamfw_mysql": {
        "asyncmy:Connection()": "_encoding _execute_text_cursor _last_text_meta _next_seq_id _proto _read_query_result "
        "_result _stream_broken _text_meta_cache _transport next_result server_status write_packet",
        "asyncmy.connection:MySQLResult": "affected_rows description has_next rows unbuffered_active",
        f"{__name__}:MySqlProtocol()": "_closed_waiter _read_waiter",
    },
    "streamfw_nats": {
        "nats.aio.client:Client": "_close _pending_data_size _process_info _process_msg _transport",
        "nats.aio.transport:TcpTransport": "_bare_io_writer _io_writer",
    },
}
