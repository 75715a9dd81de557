"""Assigns integer primary keys from a per-node range, because SQLite would assign the same IDs on every node."""

from django.conf import settings
from django.db.models import AutoField, Max
from django.db.models.signals import pre_save
from django.dispatch import receiver


def own_id(model):
    """Returns this node's next ID. Call it directly for many-to-many tables, for which Django sends no pre_save."""
    first = settings.SHOP_FIRST_ID
    own = model._base_manager.filter(pk__gte=first, pk__lt=first + settings.SHOP_IDS)
    return (own.aggregate(last=Max("pk"))["last"] or first - 1) + 1


@receiver(pre_save)
def assign_own_id(sender, instance, **_kwargs):
    is_local_table = sender._meta.app_label == "migrations"
    if settings.SHOP_IDS > 0 and instance.pk is None and not is_local_table and isinstance(sender._meta.pk, AutoField):
        instance.pk = own_id(sender)
