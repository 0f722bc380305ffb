import django_rq
from django.forms import modelform_factory
from django.http import FileResponse, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path

from notes.models import Note, add_checksum

NoteForm = modelform_factory(Note, fields=["text", "file"])


def index(request):
    form = NoteForm(request.POST or None, request.FILES or None)
    if form.is_valid():
        django_rq.enqueue(add_checksum, form.save().id)
        return redirect("/")
    return render(request, "index.html", {"form": form, "notes": Note.objects.order_by("-id")})


def download(_request, note_id):
    return FileResponse(get_object_or_404(Note, id=note_id).file.open(), as_attachment=True)


def health(_request):
    """Does not ask the database: its outage would get every replica replaced."""
    return HttpResponse("ok")


urlpatterns = [path("", index), path("files/<int:note_id>", download), path("health", health)]
