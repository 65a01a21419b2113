"""The row that a handler writes exactly once."""

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

TABLE = "create table sale (id integer primary key, customer text not null)"


class _Row(DeclarativeBase):
    pass


class Sale(_Row):
    __tablename__ = "sale"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str]
