from django.apps import AppConfig


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        from shop import ids  # noqa: F401 (the import registers a signal handler)
