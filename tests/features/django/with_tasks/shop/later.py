import django_tasks


def deliver():
    return "found"


send = django_tasks.task(deliver)
