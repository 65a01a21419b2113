"""The ledger's table for SQLAlchemy."""

from decimal import Decimal
from uuid import UUID

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"

    id: Mapped[int] = mapped_column(primary_key=True)
    step: Mapped[str]
    payment: Mapped[UUID]
    amount: Mapped[Decimal]
