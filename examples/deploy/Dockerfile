# In the root of a clone: docker build -f examples/deploy/Dockerfile .
FROM python:3.15-slim

WORKDIR /app
RUN useradd --no-create-home app
# The clients of all brokers; keep the one that you need.
RUN --mount=target=/streamfw pip install --no-cache-dir '/streamfw[postgres,kafka,rabbit,cli,http]'
COPY examples/deploy/shop.py .

USER app
ENV PYTHONUNBUFFERED=1
EXPOSE 8080
# In this form, because a shell would not pass on the signals.
CMD ["streamfw", "run", "shop:app", "--workers", "2", "--http", "0.0.0.0:8080"]
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
  CMD ["python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/health/ready')"]
