# docker compose -f compose.rabbitmq.yaml up
services:
  shop:
    build: {context: ../.., dockerfile: examples/deploy/Dockerfile}
    environment:
      STREAMFW_BROKERS__DEFAULT__URL: amqp://shop:secret@rabbitmq/
    depends_on:
      rabbitmq: {condition: service_healthy}
    ports: ["127.0.0.1:8080:8080"]
    stop_grace_period: 75s # drain_timeout plus 45 seconds
  rabbitmq:
    image: rabbitmq:4
    hostname: rabbitmq # the name of its data directory
    environment: {RABBITMQ_DEFAULT_USER: shop, RABBITMQ_DEFAULT_PASS: secret}
    volumes: [data:/var/lib/rabbitmq]
    healthcheck: {test: rabbitmq-diagnostics -q check_port_connectivity, interval: 5s, retries: 30}
volumes: {data: {}}
