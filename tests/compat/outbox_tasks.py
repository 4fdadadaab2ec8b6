"""The application with an outbox in `shop.db`, for 0.3.0 and later."""

from sqlalchemy import MetaData, create_engine
from tasks import app

from batchq.sqlalchemy import use_outbox

engine = create_engine("sqlite:///shop.db")
metadata = MetaData()
use_outbox(app, engine, metadata)
