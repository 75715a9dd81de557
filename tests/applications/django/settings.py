"""Settings for a Django project that runs on each node with a local database. The test sets the SHOP_* variables."""

import os

SECRET_KEY = "only a test"
DEBUG = False
USE_TZ = True

INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django.contrib.sessions",
    "shop",
]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ["SHOP_DATABASE"],
        # Marmot also writes to the database, so wait for locks and take the write lock when a transaction begins.
        "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
    }
}

# The deployed version of the application, which determines the migrations that the models correspond to.
SHOP_VERSION = int(os.environ.get("SHOP_VERSION", "1"))
# Each node assigns IDs from its own range of SHOP_IDS values, so that IDs never collide.
SHOP_FIRST_ID = int(os.environ.get("SHOP_FIRST_ID", "1000"))
SHOP_IDS = 1_000_000
