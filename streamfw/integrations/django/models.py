"""Exists because Django sends ``pre_migrate`` only to an application with this module. No model here has a table."""

from importlib import import_module

from streamfw.util.django_setup import has_admin_of_tasks

if has_admin_of_tasks():
    import_module("streamfw.integrations.django.task_model")
