"""The private and undocumented names of aiokafka that this package uses. They are checked at the start.

There is one `PrivateParts` for each feature, so that a missing name only stops the feature that needs it. Its arguments
are the library, a version that is known to work, what is lost without the names, and a mapping from ``module`` or
``module:Class`` to the required names, separated by spaces.
"""

from streamfw.private import PrivateParts

_WORKING_VERSION = "0.15.0"

CONNECTING = PrivateParts(
    "aiokafka",
    _WORKING_VERSION,
    "streamfw cannot connect to Kafka or publish",
    {
        "aiokafka.protocol.produce:ProduceRequest": "_topics",
        "aiokafka.conn:AIOKafkaConnection": "_closed_fut _last_action _loop _reader _request_timeout _requests "
        "_send_sasl_token _versions _writer connected",
        "aiokafka.record.default_records": "_DefaultRecordBatchBuilderPy",
    },
)

_CLIENT_NAMES = {
    "aiokafka.protocol.group:JoinGroupRequest": "_group_protocols",
    "aiokafka.client:AIOKafkaClient": "_conns _get_conn _md_synchronizer _metadata_update "
    "_on_connection_closed _request_timeout_ms _sync_task add_topic bootstrap cluster force_metadata_update send",
}

CONSUMING = PrivateParts(
    "aiokafka",
    _WORKING_VERSION,
    "streamfw cannot read from Kafka",
    {
        **_CLIENT_NAMES,
        "aiokafka:AIOKafkaConsumer": "_client _closed _coordinator _fetcher _group_id _subscription",
        "aiokafka.consumer.fetcher": "MemoryRecords READ_COMMITTED",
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
    },
)

TRANSACTIONS = PrivateParts(
    "aiokafka",
    _WORKING_VERSION,
    "no subscriber can use transactional=True",
    {
        **_CLIENT_NAMES,
        "aiokafka:AIOKafkaProducer": "_sender _txn_manager client",
        "aiokafka.producer.sender:Sender": "sender_task",
        "aiokafka.producer.transaction_manager:TransactionManager": "_transaction_waiter fatal_error",
    },
)
