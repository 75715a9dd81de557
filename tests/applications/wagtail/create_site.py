"""Creates the database, with five sections of twenty articles."""
import django
from django.apps import apps
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)
Page = apps.get_model("wagtailcore.Page")
home = Page.objects.get(slug="home")
for title in "News", "Events", "People", "Places", "Reviews":
    section = home.add_child(instance=Page(title=title, show_in_menus=True))
    for number in range(20):
        section.add_child(instance=Page(title=f"Article {number}", search_description="A sentence of text. " * 20))
