"""The shop's SQLAlchemy models. SHOP_VERSION selects the deployed version of the application."""

import os

from sqlalchemy import String
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

VERSION = int(os.environ["SHOP_VERSION"])


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"
    email: Mapped[str] = mapped_column(String(200), primary_key=True)
    name: Mapped[str] = mapped_column(String(200))
    if VERSION >= 2:
        plan: Mapped[str | None] = mapped_column(String(20))


class Visit(Base):
    __tablename__ = "visit"
    id: Mapped[int] = mapped_column(primary_key=True)


if VERSION >= 2:

    class Coupon(Base):
        __tablename__ = "coupon"
        code: Mapped[str] = mapped_column(String(20), primary_key=True)
