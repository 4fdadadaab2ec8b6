import logging
from pathlib import Path

from pydantic_settings import BaseSettings, SettingsConfigDict

BASE_DIR = Path(__file__).resolve().parents[1]


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_file=BASE_DIR / ".env")

    database_url: str = f"sqlite+aiosqlite:///{BASE_DIR / 'shop.db'}"
    batchq_url: str | None = None
    batchq_spool: str | None = None
    mail_from: str
    smtp_host: str = ""
    smtp_port: int = 25
    payment_secret: str
    webhooks_allow: str = ""


settings = Settings()
logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
