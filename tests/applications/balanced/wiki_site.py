"""Configures django-wiki as the checklist advises. As a script, it creates app.db with six users and three sections."""
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import include, path

settings.configure(
    SECRET_KEY="used-only-by-tests",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    SITE_ID=1,
    WIKI_REVISIONS_PER_MINUTES=100,
    STATIC_URL="/static/",
    LOGIN_REDIRECT_URL="/",
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    DATABASES={"default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "app.db",
        "CONN_MAX_AGE": None,
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }},
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in ["auth", "contenttypes", "sessions", "messages", "sites", "humanize"]),
        "django_nyt", "mptt", "sekizai", "sorl.thumbnail", "wiki",
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": [
            "django.contrib.auth.context_processors.auth",
            "django.template.context_processors.request",
            "django.contrib.messages.context_processors.messages",
            "sekizai.context_processors.sekizai",
        ]},
    }],
)
application = get_wsgi_application()
urlpatterns = [path("", include("wiki.urls"))]

if __name__ == "__main__":
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from wiki.models import URLPath

    call_command("migrate", verbosity=0)
    for number in range(6):
        User.objects.create_user(f"visitor{number}", password="password")
    URLPath.create_root()
    for number in [1, 2, 3]:
        URLPath.create_urlpath(URLPath.root(), f"section{number}")
