# docker compose -f compose.postgres.yaml up
services:
  shop:
    build: {context: ../.., dockerfile: examples/deploy/Dockerfile}
    environment:
      STREAMFW_BROKERS__DEFAULT__URL: postgres://shop:secret@postgres/shop
      STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE: "true"
    depends_on:
      postgres: {condition: service_healthy}
    ports: ["127.0.0.1:8080:8080"]
    stop_grace_period: 75s # drain_timeout plus 45 seconds
  postgres:
    image: postgres:18
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD: secret, POSTGRES_DB: shop}
    volumes: [data:/var/lib/postgresql]
    healthcheck: {test: pg_isready -U shop, interval: 2s, retries: 30}
volumes: {data: {}}
