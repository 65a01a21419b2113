# docker compose -f compose.kafka.yaml up
services:
  shop:
    build: {context: ../.., dockerfile: examples/deploy/Dockerfile}
    environment:
      STREAMFW_BROKERS__DEFAULT__URL: kafka://kafka:9092
      STREAMFW_BROKERS__DEFAULT__CREATE_TOPICS: "true"
      STREAMFW_BROKERS__DEFAULT__PARTITIONS: "8"
    depends_on: [kafka]
    ports: ["127.0.0.1:8080:8080"]
    stop_grace_period: 75s # drain_timeout plus 45 seconds
  kafka:
    image: apache/kafka:4.1.0
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes: [data:/var/lib/kafka/data]
volumes: {data: {}}
