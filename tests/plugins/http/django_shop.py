"""A table of orders behind Django REST framework and Strawberry's GraphQL, with their stock pagination.

Run it with the Python of `.venv-django`: `python django_shop.py PORT TOKEN`. It creates an empty `shop.db`.
"""

# ruff: noqa: E402, DJ008 -- Django must be configured before its parts are imported

import sys

import django
from django.conf import settings

settings.configure(
    SECRET_KEY="secret",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    TIME_ZONE="Europe/Berlin",  # responses have the offsets +01:00 and +02:00, and the database has UTC
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken", __name__],
    REST_FRAMEWORK={
        "PAGE_SIZE": 50,
        "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
        "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    },
)
django.setup()

import strawberry
import strawberry_django
from django.contrib.auth.models import User
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.urls import path
from rest_framework import generics, pagination, serializers
from rest_framework.authtoken.models import Token
from strawberry.django.views import GraphQLView


class Order(models.Model):
    status = models.TextField()
    paid = models.BooleanField()
    total = models.DecimalField(max_digits=10, decimal_places=2)
    weight = models.FloatField()
    address = models.JSONField(null=True)
    day = models.DateField()
    updated_at = models.DateTimeField()
    shipped_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "orders"
        ordering = ["id"]


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model = Order
        fields = "__all__"


class Orders(generics.ListCreateAPIView):
    serializer_class = OrderSerializer

    def get_queryset(self) -> models.QuerySet:
        since = self.request.query_params.get("since")
        if since is None:
            return Order.objects.all()
        return Order.objects.filter(updated_at__gte=serializers.DateTimeField().run_validation(since))

    def get_serializer(self, *args: object, **options: object) -> serializers.BaseSerializer:
        return super().get_serializer(*args, **{"many": True, **options})  # a POST has a list too


class CursorPagination(pagination.CursorPagination):
    ordering = "id"


@strawberry_django.type(Order, fields=["status", "updated_at"])
class OrderNode(strawberry.relay.Node):
    pass


@strawberry.type
class Query:
    orders: strawberry_django.relay.DjangoListConnection[OrderNode] = strawberry_django.connection()


urlpatterns = [
    path("page/", Orders.as_view(pagination_class=pagination.PageNumberPagination)),
    path("offset/", Orders.as_view(pagination_class=pagination.LimitOffsetPagination)),
    path("cursor/", Orders.as_view(pagination_class=CursorPagination)),
    path("graphql", GraphQLView.as_view(schema=strawberry.Schema(Query))),
]

if __name__ == "__main__":
    port, token = sys.argv[1:]
    with connection.schema_editor() as editor:
        for model in (User, Token, Order):
            editor.create_model(model)
    Token.objects.create(key=token, user=User.objects.create(username="ada"))
    run("127.0.0.1", int(port), get_wsgi_application(), threading=True)
