from tests.features.django.conftest import make_project  # noqa: F401
