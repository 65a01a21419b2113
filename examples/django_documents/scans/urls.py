"""The views."""

from django.db import transaction
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path
from django.views.decorators.http import require_POST

from scans.events import Search
from scans.handlers import events
from scans.models import Document


def upload(request: HttpRequest) -> HttpResponse:
    if request.method != "POST":
        return render(request, "upload.html")
    try:
        scan, deadline = request.FILES["scan"].read().decode(), float(request.POST.get("deadline", 3600))
        with transaction.atomic():
            document = Document.objects.create(scan=scan.replace("\r\n", "\n"))
            document.start(deadline)
    except KeyError, ValueError:
        return HttpResponse("A file with text in UTF-8 is needed, and a deadline in seconds.", status=400)
    return redirect(f"/{document.id}/")


def show(request: HttpRequest, number: int) -> HttpResponse:
    return render(request, "document.html", {"document": get_object_or_404(Document, id=number)})


def state(request: HttpRequest, number: int) -> JsonResponse:
    """Answer the polls of the page."""
    document = get_object_or_404(Document, id=number)
    job = events.jobs.get(document.pages or document.job)  # Celery: AsyncResult(id).state
    if job is None:  # records are removed after a day
        return JsonResponse({"state": "forgotten", "pages": [], "text": document.text, "ended": True})
    count = sum((job.members or {}).values())
    members = filter(None, (events.jobs.get(f"{job.id}.{place}") for place in range(min(count, 50))))
    pages = [{"id": one.id, "state": one.state, "attempt": one.attempt, "progress": one.progress} for one in members]
    ended = document.text is not None or job.state in ("cancelled", "expired", "dead")
    return JsonResponse({"job": job.id, "state": job.state, "pages": pages, "text": document.text, "ended": ended})


@require_POST
def cancel(request: HttpRequest, number: int) -> HttpResponse:
    document = get_object_or_404(Document, id=number)
    cancelled = events.jobs.cancel(document.job)  # Celery: revoke(id, terminate=True)
    if not cancelled:  # it may be split by now
        document.refresh_from_db()
        cancelled = bool(document.pages) and events.jobs.cancel(document.pages)
    if cancelled:
        document.tell("was cancelled", urgent=True)
    return redirect(f"/{number}/")


def search(request: HttpRequest) -> JsonResponse:
    found = events.request("searches", Search(request.GET.get("word", "")), list[int], timeout=30)  # Celery: rpc://
    return JsonResponse({"documents": found})


urlpatterns = [
    path("", upload),
    path("search", search),
    path("<int:number>/", show),
    path("<int:number>/state", state),
    path("<int:number>/cancel", cancel),
]
