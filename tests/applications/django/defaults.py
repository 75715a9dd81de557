"""Settings that keep Django's defaults: deferred transactions, a 5-second busy timeout and IDs assigned by SQLite."""

from settings import *  # noqa: F403

DATABASES["default"].pop("OPTIONS")  # noqa: F405
SHOP_IDS = 0
