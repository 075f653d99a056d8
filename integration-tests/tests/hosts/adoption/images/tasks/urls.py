from django.http import HttpResponse
from django.urls import path

from .models import Task


def index(request):
    if request.method == "POST":
        Task.objects.create(title=request.POST["title"])

    return HttpResponse(task.report.read_text() for task in Task.objects.filter(done=True))


urlpatterns = [path("", index)]
