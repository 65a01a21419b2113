import library.tasks  # noqa: F401 - a view would import it

urlpatterns = []
