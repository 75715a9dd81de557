"""The applications and middleware of a new Wagtail project, for a site in the working directory."""
import os

SECRET_KEY = "used-only-by-benchmarks"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "urls"
STATIC_URL = "/static/"
MEDIA_ROOT = "uploads"
WAGTAIL_SITE_NAME = "News"
WAGTAILADMIN_BASE_URL = "http://127.0.0.1"

WAGTAIL_PARTS = "contrib.forms contrib.redirects embeds sites users snippets documents images search admin"
DJANGO_PARTS = "admin auth contenttypes sessions messages staticfiles"
INSTALLED_APPS = [
    *(f"wagtail.{part}" for part in WAGTAIL_PARTS.split()),
    "wagtail",
    "modelcluster",
    "taggit",
    *(f"django.contrib.{part}" for part in DJANGO_PARTS.split()),
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "wagtail.contrib.redirects.middleware.RedirectMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "DIRS": [os.path.join(os.path.dirname(__file__), "templates")],
    }
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "app.db",
        "CONN_MAX_AGE": None if os.environ.get("PERSISTENT_CONNECTIONS") == "true" else 0,
    }
}
