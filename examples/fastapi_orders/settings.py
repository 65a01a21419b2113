from pydantic_settings import BaseSettings, SettingsConfigDict


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_file=".env", extra="ignore")

    database_url: str
    broker_url: str = ""  # if empty, the queues are in the database
    carrier_url: str = "http://localhost:9000"


settings = Settings()
