import os

# This runs before the settings are read, and overrides .env.
os.environ["DATABASE_URL"] = os.environ["TEST_DATABASE_URL"]
os.environ["BROKER_URL"] = ""
os.environ["STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE"] = "true"
os.environ["STREAMFW_BROKERS__DB__AUTO_MIGRATE"] = "true"
