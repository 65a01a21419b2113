"""The default site of the admin, and one that lets only Ann in."""

from django.contrib import admin
from django.urls import path

from streamfw.integrations.django.admin import register


class Office(admin.AdminSite):
    def has_permission(self, request):
        return request.user.username == "ann"


office = Office(name="office")
register(office)
urlpatterns = [path("admin/", admin.site.urls), path("office/", office.urls)]
